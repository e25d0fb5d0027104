"""Prepares a pod for its termination: `python -m slurm_ft.launch.kubernetes.termination`.

The pod's init process (entry.py) runs this on SIGTERM, because only the API server knows why the signal was sent.
"""

from __future__ import annotations

import os
import sys
import time

from slurm_ft.errors import SlurmFTError
from slurm_ft.launch.kubernetes.api import Api
from slurm_ft.launch.kubernetes.entry import KEEP_RUNNING
from slurm_ft.launch.kubernetes.manifests import HEAD, MAY_EXIT, POD_NAME, RUN, STEP
from slurm_ft.launch.kubernetes.status import is_evicted, is_suspended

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
    deadline = time.monotonic() + pod["metadata"].get("deletionGracePeriodSeconds", 0) - EXIT_MARGIN
    while pod and is_evicted(pod) and MAY_EXIT not in pod["metadata"]["labels"] and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL)
        pod = api.get("Pod", name)
    return 0


if __name__ == "__main__":
    try:
        sys.exit(prepare(Api(), os.environ[POD_NAME]))
    except SlurmFTError as error:
        error.show()
