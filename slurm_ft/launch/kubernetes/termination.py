"""Prepares a pod for its termination: `python -m slurm_ft.launch.kubernetes.termination`.

The pod's init process (entry.py) runs this on SIGTERM, because only the API server knows why the signal was sent.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time

from slurm_ft.errors import SlurmFTError
from slurm_ft.launch.kubernetes.api import Api, Busy, Refused
from slurm_ft.launch.kubernetes.entry import KEEP_RUNNING
from slurm_ft.launch.kubernetes.manifests import HEAD, MAY_EXIT, POD_NAME, RUN, STEP, Manifest
from slurm_ft.launch.kubernetes.status import final_condition, is_disrupted, is_evicted, is_suspended, is_terminating

POLL_INTERVAL = 1.0
EXIT_MARGIN = 15.0
"""Seconds of the pod's grace period that are reserved for stopping its ranks."""


def prepare(api: Api, name: str) -> int:
    """Returns 0 once the pod may exit, or KEEP_RUNNING for the head of a suspended Job, which has to stop the run.

    An evicted agent waits for the controller, which may need a checkpoint from its ranks first.
    """
    pod = api.get("Pod", name)
    if pod is None:
        return 0
    labels = pod["metadata"]["labels"]
    if labels[STEP] == HEAD:
        return KEEP_RUNNING if is_suspended(api.get("Job", labels[RUN])) else 0
    grace = pod["metadata"].get("deletionGracePeriodSeconds", 0)
    deadline = time.monotonic() + grace - min(EXIT_MARGIN, grace / 2)
    while time.monotonic() < deadline:
        with contextlib.suppress(Busy):
            if not _awaits_controller(api, name):
                break
        time.sleep(POLL_INTERVAL)
    return 0


def _awaits_controller(api: Api, name: str) -> bool:
    """Returns whether the pod is evicted, and a controller has yet to release it."""
    pod = api.get("Pod", name)
    if pod is None or not is_evicted(pod) or MAY_EXIT in pod["metadata"]["labels"]:
        return False
    return run_outlasts(api, pod)


def run_outlasts(api: Api, pod: Manifest) -> bool:
    """Returns whether the run goes on after the eviction of this pod. Raises Busy.

    Deleting a Job also deletes its pods gracefully. They must neither hold their GPUs for a controller that is gone,
    nor begin a checkpoint that nobody waits for.
    """
    try:
        job = api.get("Job", pod["metadata"]["labels"][RUN])
    except Refused:
        return is_disrupted(pod)
    return job is not None and not is_terminating(job) and not final_condition(job)


if __name__ == "__main__":
    try:
        sys.exit(prepare(Api(), os.environ[POD_NAME]))
    except SlurmFTError as error:
        error.show()
