"""Keeps a head waiting after another node has taken over its run.

A deposed head must not exit before the run ends: it is the batch script, so its exit would end the job.
"""

from __future__ import annotations

import contextlib
import os
import signal
from functools import partial

from slurm_ft.controller.exits import SIGNALS
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_TRY_AGAIN, SlurmFTError
from slurm_ft.head.head import print_status
from slurm_ft.head.headless import record_end, store_held_states
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.slurm.srun_command import array_task
from slurm_ft.run_folder import lease as leases
from slurm_ft.run_folder.lease import RENEW, Lease
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.slurm.views import Preemption
from slurm_ft.util import lookup

SIGNAL_QUERY_TIMEOUT = 5.0


def wait_while_deposed(paths: RunPaths, spec: RunSpec) -> int:
    """Waits until a later head ends the run, and returns the run's exit code.

    Returns EXIT_TRY_AGAIN if the lease is not renewed for `orphan_timeout`. Meanwhile, stop signals are forwarded
    through the stop file. Time limit warnings are ignored, because the new head has its own timer for them.
    """
    print_status("another node has taken over this run; waiting for it to end")
    for signum, (_, code) in SIGNALS.items():
        is_warning = code == EXIT_TRY_AGAIN
        signal.signal(signum, signal.SIG_IGN if is_warning else partial(_request_stop, paths, spec))
    ended = leases.wait_for_end(paths.lease, spec.policy.orphan_timeout, RENEW)
    if ended is None:
        _end_abandoned_run(paths, spec)
        return EXIT_TRY_AGAIN
    return ended


def _end_abandoned_run(paths: RunPaths, spec: RunSpec) -> None:
    """Saves the keepers' states and records the end of a run whose last head has disappeared."""
    why = "no head is supervising this run any more"
    print_status(why)
    store_held_states(paths, spec.policy)
    record_end(paths, EXIT_TRY_AGAIN, why)
    with contextlib.suppress(OSError):  # the keepers exit when the lease says that the run has ended
        Lease.share(paths.lease, leases.newest_epoch(paths.lease)).release(EXIT_TRY_AGAIN)


def _slurm_ends_job() -> bool:
    """Returns whether the job is known to be preempted, requeued or cancelled."""
    job_id = array_task(os.environ) or os.environ.get("SLURM_JOB_ID", "")
    slurm = SlurmClient(timeout=SIGNAL_QUERY_TIMEOUT)
    with contextlib.suppress(SlurmFTError):
        return isinstance(slurm.preemption(job_id), Preemption) or slurm.is_ending(job_id)
    return False


def _request_stop(paths: RunPaths, spec: RunSpec, signum: int, frame: object) -> None:
    """Handles a stop signal by creating the stop file, which the new controller polls."""
    if signum == signal.SIGTERM and backend_of(spec.cluster).uses_slurm and _slurm_ends_job():
        return  # the new head gets this signal too, and a user's stop would prevent the requeue
    with contextlib.suppress(OSError):
        if not lookup.exists(paths.again):  # otherwise the signal comes from the requeue, and would stop the next job
            paths.stop.touch()
