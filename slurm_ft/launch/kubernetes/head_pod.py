"""A head in a pod of its own, which an agent starts when the run has lost the one it had (agent/failover.py):
`python -m slurm_ft.launch.kubernetes.head_pod RUN-DIR RUN EPOCH HOST`.

It stays until the pod has ended. Whoever started it may end it before; the pod goes on.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

from slurm_ft.errors import SlurmFTError
from slurm_ft.files import read_json
from slurm_ft.launch.base import Session
from slurm_ft.launch.kubernetes.api import Api
from slurm_ft.launch.kubernetes.entry import ENTRY, SECRET_DIR
from slurm_ft.launch.kubernetes.manifests import HEAD, HEAD_FILE, RUN, STEP, owner, step_pod
from slurm_ft.launch.kubernetes.status import exit_status
from slurm_ft.paths import RunPaths

POLL_INTERVAL = 2.0


def head_argv(paths: RunPaths, epoch: int, host: str) -> list[str]:
    run = Session.read(paths).job_id
    return [sys.executable, "-m", __name__, str(paths.root), run, str(epoch), host]


def finish_job(api: Api, run: str) -> None:
    """Wait until the run's Job has heard of its end, by a head of its own. It makes no other in the place of one whose
    node is lost, which Kubernetes keeps on its list: that one is struck off."""
    while True:
        pods, _ = api.pods(f"{RUN}={run},{STEP}={HEAD}")
        others = [pod for pod in pods if pod["metadata"].get("finalizers")]  # only a Job's have some
        left = [pod["metadata"] for pod in others if exit_status(pod) is None]
        if others and not left:
            return
        for about in left:
            if "deletionTimestamp" in about:
                api.delete("Pod", about["name"], 0)
                api.patch("Pod", about["name"], {"metadata": {"finalizers": None}})
        time.sleep(POLL_INTERVAL)


def main() -> None:
    run_dir, run, epoch, host = sys.argv[1:5]
    argv = [sys.executable, ENTRY, "", "--", sys.executable, "-m", "slurm_ft.submit.kubernetes"]
    argv += [run_dir, run, "", epoch, host]
    name = f"{run}-head-{epoch}"
    try:
        api = Api()
        api.create(step_pod(read_json(Path(SECRET_DIR, HEAD_FILE)), name, HEAD, host, argv, owner(run, os.environ)))
        while (pod := api.get("Pod", name)) is not None and exit_status(pod) is None:
            time.sleep(POLL_INTERVAL)
    except SlurmFTError as error:
        error.show()
        sys.exit(error.exit_code)


if __name__ == "__main__":
    main()
