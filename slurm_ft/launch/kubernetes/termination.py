"""Prepares a pod for its termination: `python -m slurm_ft.launch.kubernetes.termination`.

The pod's init process (entry.py) runs this on SIGTERM, because only the API server knows why the signal was sent.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Callable

from slurm_ft.errors import SlurmFTError
from slurm_ft.launch.kubernetes.api import Api, Busy, RequestRefused
from slurm_ft.launch.kubernetes.entry import KEEP_RUNNING
from slurm_ft.launch.kubernetes.manifests import HEAD, MAY_EXIT, POD_NAME, RUN, STEP, Manifest
from slurm_ft.launch.kubernetes.status import final_condition, is_disrupted, is_evicted, is_suspended, is_terminating

POLL_INTERVAL = 1.0
EXIT_MARGIN = 15.0
"""Seconds of the pod's grace period that are reserved for stopping its ranks."""
HEAD_LINGER = 5.0
"""Seconds that an evicted head stays without a pod that needs it. A scheduler deletes a run's pods one by one."""


def prepare(api: Api, name: str) -> int:
    """Returns 0 once the pod may exit, or KEEP_RUNNING for the head of a suspended Job, which has to stop the run.

    An evicted agent waits for the controller, which may need a checkpoint from its ranks first. An evicted head waits
    for such agents, because only a controller records their checkpoint, and the next head may have to queue.
    """
    pod = api.get("Pod", name)
    if pod is None:
        return 0
    labels = pod["metadata"]["labels"]
    grace = pod["metadata"].get("deletionGracePeriodSeconds", 0)
    deadline = time.monotonic() + grace - min(EXIT_MARGIN, grace / 2)
    if labels[STEP] != HEAD:
        _wait_while(lambda: _awaits_controller(api, api.get("Pod", name)), deadline)
    elif is_suspended(api.get("Job", labels[RUN])):
        return KEEP_RUNNING
    elif is_evicted(pod) and run_outlasts(api, pod):
        _wait_while(lambda: _is_head_needed(api, labels[RUN]), deadline, HEAD_LINGER)
    return 0


def _wait_while(is_needed: Callable[[], bool], deadline: float, linger: float = 0.0) -> None:
    """Returns at the deadline, or once the pod has not been needed for `linger` seconds."""
    needed_at = time.monotonic()
    while time.monotonic() < deadline:
        with contextlib.suppress(Busy):
            if is_needed():
                needed_at = time.monotonic()
            elif time.monotonic() >= needed_at + linger:
                return
        time.sleep(POLL_INTERVAL)


def _is_head_needed(api: Api, run: str) -> bool:
    pods, _ = api.pods(f"{RUN}={run}")
    return any(_awaits_controller(api, pod) for pod in pods if pod["metadata"]["labels"][STEP] != HEAD)


def _awaits_controller(api: Api, pod: Manifest | None) -> bool:
    """Returns whether the pod is evicted, and a controller has yet to release it."""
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
    except RequestRefused:
        return is_disrupted(pod)
    return job is not None and not is_terminating(job) and not final_condition(job)


if __name__ == "__main__":
    try:
        sys.exit(prepare(Api(), os.environ[POD_NAME]))
    except SlurmFTError as error:
        error.show()
