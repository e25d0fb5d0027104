"""Determines whether a run is alive, has ended, or died without recording an exit code."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable

from slurm_ft.core import events
from slurm_ft.observe.shared_runs import FINAL_CODES
from slurm_ft.observe.status import STALE_SECONDS, RunStatus
from slurm_ft.run_folder import event_log, lease, outcome
from slurm_ft.run_folder.lease import Claim
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.coherence import refreshed

FAILOVER_SECONDS = 40.0
"""How long after the last lease renewal a new head may still take over. Covers the default `head_timeout` of 10 s,
the election among the agents and the new head's startup."""
RECONNECT_SECONDS = 90.0
"""How much later than this node the head may reach a file server that has paused. NFS retries every 60 s."""


def stale_warning(paths: RunPaths, status: RunStatus, now: float, alive: bool | None) -> str:
    """Returns a warning if the run is alive but its status is out of date, otherwise ""."""
    age = status.age(now)
    if status.ended is not None or not alive or age is None or age <= STALE_SECONDS:
        return ""
    full = outcome.is_full(paths)
    hint = (
        "the file system of the run folder is full" if full else "check that the head node can write to the run folder"
    )
    return f"the run is alive, but its status is {age:.0f} s old: {hint}"


def holder(paths: RunPaths) -> Claim | None:
    """Returns the lease claim of the run's current or most recent head."""
    claim = lease.newest_if_readable(paths.lease)
    return claim if claim is not None and claim.pid else None


def is_held(paths: RunPaths, now: float) -> bool:
    """Returns whether a head holds the run's lease, or a failover may still be in progress.

    For a head on another node, checks the time of the last renewal. Returns True, the safe answer, on I/O errors.
    """
    try:
        claim = lease.newest(paths.lease)
        if claim is None or claim.ended is not None:
            return False
        if claim.machine == lease.machine() and lease.held_by_process(paths.lease, claim):
            return True
        return now - lease.renewed_at(paths.lease, claim.epoch) <= FAILOVER_SECONDS
    except OSError:
        return True


def is_alive(paths: RunPaths, status: RunStatus, now: float) -> bool | None:
    """Returns whether the run has a live head, or None if no check is needed: it has ended or its status is recent."""
    if status.ended is not None:
        return None
    age = status.age(now)
    if age is not None and age <= STALE_SECONDS:
        return None
    return is_held(paths, now)


class AbandonedCheck:
    """Callable that returns True once a run has stopped writing and has no live head.

    Without an event log, the lease tells a run that has not started from one whose head exited before its first event.
    """

    def __init__(self, paths: RunPaths, now: Callable[[], float] = time.time) -> None:
        self._paths = paths
        self._now = now
        self._alive_at = math.inf  # the start of the previous call, if that found the run alive
        self._undecided_until = -math.inf

    def __call__(self) -> bool:
        began = time.monotonic()
        if not self._looks_abandoned():
            self._alive_at = began
            return False
        now = time.monotonic()
        was_blocked = now - self._alive_at > FAILOVER_SECONDS / 2
        if was_blocked:  # after a pause of the file server, all files are old
            self._undecided_until = now + RECONNECT_SECONDS
        self._alive_at = math.inf
        return now >= self._undecided_until

    def _looks_abandoned(self) -> bool:
        try:
            idle = self._now() - self._paths.events.stat().st_mtime
        except OSError:
            return holder(self._paths) is not None and not is_held(self._paths, self._now())
        with contextlib.suppress(OSError):
            idle = min(idle, self._now() - self._paths.state.stat().st_mtime)
        return idle > STALE_SECONDS and not is_held(self._paths, self._now())


def session_start(paths: RunPaths, since: int, job_id: str = "") -> int | None:
    """Returns the offset of the first `run_started` event at or after byte `since`, or None.

    Earlier events belong to the previous job, which may still have been stopping when the new one was submitted.
    With `job_id`, only an event of that job counts, or of a local run inside it.
    """
    marks = [f'"{field}":"{job_id}"'.encode() for field in ("job_id", "outer_job_id")]
    with contextlib.suppress(OSError), open(refreshed(paths.events), "rb") as file:
        file.seek(since)
        for line in file:
            if b'"event":"run_started"' in line and (not job_id or any(mark in line for mark in marks)):
                return since
            since += len(line)
    return None


class ExitWatch:
    """Follows the event log from byte `since`. `code` is the exit code of the latest job, or None while it runs.

    A shared run has a `code` only once it has ended for all its jobs.
    """

    def __init__(self, paths: RunPaths, since: int = 0) -> None:
        self._events = event_log.Follower(paths.events, since)
        self._is_shared = False
        self.code: int | None = None

    def poll(self) -> list[events.Event]:
        new_events = self._events.poll()
        for event in new_events:
            if event.kind is events.Kind.RUN_STARTED:
                self._is_shared = bool(event.data.get("jobs"))
                self.code = None
            elif event.kind is events.Kind.RUN_ENDED:
                code = event.data.get("code")
                self.code = None if self._is_shared and code not in FINAL_CODES else code
        return new_events


class EndedCheck:
    """Callable that returns True once a run has ended, or `is_gone`. For callers that do not read the event log
    themselves."""

    def __init__(self, paths: RunPaths, is_gone: Callable[[], bool]) -> None:
        self._exit_watch = ExitWatch(paths)
        self._is_gone = is_gone

    def __call__(self) -> bool:
        self._exit_watch.poll()
        return self._exit_watch.code is not None or self._is_gone()
