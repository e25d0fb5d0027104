"""Starts a replacement head in a new pod: `python -m slurm_ft.launch.kubernetes.head_pod RUN-DIR EPOCH`.

An agent runs this during a failover (agent/failover.py). The process waits until the pod exits. Killing the process
leaves the pod running.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from slurm_ft.errors import SlurmFTError
from slurm_ft.launch.kubernetes.api import Api, Busy
from slurm_ft.launch.kubernetes.entry import ENTRY, SECRET_DIR
from slurm_ft.launch.kubernetes.manifests import (
    EPOCH,
    HEAD,
    HEAD_FILE,
    KILLED_EXIT_CODES,
    NODE_NAME,
    RUN,
    STEP,
    Manifest,
    container,
    exclude_nodes,
    prefer_node,
    step_pod,
)
from slurm_ft.launch.kubernetes.status import exit_status, has_exit_code, is_terminating
from slurm_ft.run_folder import lease as leases
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_json
from slurm_ft.util.own_python import own_python

POLL_INTERVAL = 2.0


def head_argv(paths: RunPaths, epoch: int) -> list[str]:
    return [*own_python(), "-m", __name__, str(paths.root), str(epoch)]


def finish_job(api: Api, run: str, wait: bool) -> None:
    """Lets the Job start a head that records the run's result or resumes it. With `wait`, waits for that result.

    The Job does not replace a pod that is stuck terminating on a lost node, so such pods are force-deleted.
    """
    while True:
        with contextlib.suppress(Busy):
            pods, _ = api.pods(f"{RUN}={run},{STEP}={HEAD}")
            for pod in pods:
                if is_terminating(pod) and exit_status(pod) is None:
                    api.delete("Pod", pod["metadata"]["name"], 0)
                    api.patch("Pod", pod["metadata"]["name"], {"metadata": {"finalizers": None}})
            if not wait or job_result(pods) is not None:
                return
        time.sleep(POLL_INTERVAL)


def job_result(heads: Iterable[Manifest]) -> tuple[int, str] | None:
    """Returns the exit status of the head pod that ends the Job, or None if there is none yet."""
    exits = (exit_status(pod) for pod in heads if EPOCH not in pod["metadata"]["labels"] and has_exit_code(pod))
    return next((ended for ended in exits if ended and ended.code not in KILLED_EXIT_CODES), None)


def replacement_pod(template: Manifest, claim: leases.Claim, environ: Mapping[str, str]) -> Manifest:
    """Returns the head pod for an agent's claim. The template's `args` are those of the Job's head."""
    argv = [*own_python(), "-m", ENTRY, "", "--", *own_python(), "-m", "slurm_ft.submit.kubernetes"]
    argv += [*container(template)["args"], str(claim.epoch)]
    pod = step_pod(template, f"{claim.job_id}-head-{claim.epoch}", HEAD, claim.host, argv, environ)
    pod["metadata"]["labels"][EPOCH] = str(claim.epoch)
    # The agent's node is up and has the image. The last head's node may be dead without the scheduler knowing.
    prefer_node(pod, environ[NODE_NAME])
    exclude_nodes(pod, {claim.before} - {environ[NODE_NAME], ""})
    return pod


def main() -> None:
    claim = leases.read(RunPaths(sys.argv[1]).lease, int(sys.argv[2]))
    try:
        api = Api()
        created = api.create(replacement_pod(read_json(Path(SECRET_DIR, HEAD_FILE)), claim, os.environ))
        name = created["metadata"]["name"]
        while (pod := api.get("Pod", name)) is not None and exit_status(pod) is None:
            time.sleep(POLL_INTERVAL)
    except SlurmFTError as error:
        error.show()
        sys.exit(error.exit_code)


if __name__ == "__main__":
    main()
