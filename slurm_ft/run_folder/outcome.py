"""How a run has ended, also if its folder was too full to log that.

The lease has the exit code even then, because it is rewritten in place.
"""

from __future__ import annotations

import os

from slurm_ft.core.events import Kind
from slurm_ft.errors import EXIT_DONE
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.event_log import Follower
from slurm_ft.run_folder.paths import RunPaths

FULL_BYTES = 64 << 10
"""With less free space than this, a file system counts as full: an event or `state.json` may not fit."""


def is_full(paths: RunPaths) -> bool:
    try:
        space = os.statvfs(paths.root)
    except OSError:
        return False
    lacks_blocks = space.f_blocks > 0 and space.f_bavail * space.f_frsize < FULL_BYTES
    lacks_inodes = space.f_files > 0 and space.f_favail == 0
    return lacks_blocks or lacks_inodes


def unlogged_exit_code(paths: RunPaths, job_id: str) -> int | None:
    """Returns the exit code that a job has left in the lease, or None.

    A failure counts only on a full disk. Elsewhere, the missing event means that the head has crashed.
    """
    claim = lease.newest_if_readable(paths.lease)
    if claim is None or claim.ended is None:
        return None
    if job_id not in (claim.job_id, claim.job_id.partition("_")[0]):  # the head of a shared run is in one of its tasks
        return None
    return claim.ended if claim.ended == EXIT_DONE or is_full(paths) else None


def exit_code(paths: RunPaths, since: int = 0) -> int | None:
    """Returns the exit code of the last job whose events follow byte `since`, or None if it has none."""
    last = None
    for event in Follower(paths.events, since).stream():
        if event.kind in (Kind.RUN_STARTED, Kind.RUN_ENDED):
            last = event
    if last is None:
        return None
    if last.kind is Kind.RUN_STARTED:
        return unlogged_exit_code(paths, str(last.data.get("job_id", "")))
    return last.data.get("code")
