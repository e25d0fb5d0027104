"""Starts a replacement head in a new pod: `python -m slurm_ft.launch.kubernetes.head_pod RUN-DIR RUN EPOCH HOST`.

An agent runs this during a failover (agent/failover.py). The process waits until the pod exits. Killing the process
leaves the pod running.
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
    """Waits until a head pod of the run's Job has exited, so that the Job records the run's result.

    The Job does not replace a pod that is stuck terminating on a lost node, so such pods are force-deleted.
    """
    while True:
        pods, _ = api.pods(f"{RUN}={run},{STEP}={HEAD}")
        job_pods = [pod for pod in pods if pod["metadata"].get("finalizers")]  # only a Job's pods have finalizers
        live = [pod["metadata"] for pod in job_pods if exit_status(pod) is None]
        if job_pods and not live:
            return
        for metadata in live:
            if "deletionTimestamp" in metadata:
                api.delete("Pod", metadata["name"], 0)
                api.patch("Pod", metadata["name"], {"metadata": {"finalizers": None}})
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
