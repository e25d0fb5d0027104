"""Part of a split module."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable

from slurm_ft import event_log, lease
from slurm_ft.core import events
from slurm_ft.lease import Claim
from slurm_ft.observe.status import STALE_SECONDS, Snapshot
from slurm_ft.paths import RunPaths

FAILOVER_SECONDS = 40.0
"""Seconds after a head's last renewal in which another one may still take over: the policy's usual `head_timeout`
of 10 s, the agents' turns, and the start of a head."""


FULL_BYTES = 64 << 10
"""With less room than this a file system is full: an event or a state may not fit."""


def stale_warning(paths: RunPaths, snapshot: Snapshot, now: float, alive: bool | None) -> str:
    """Why the newest state of a run that is looked after is old, or ''."""
    age = snapshot.age(now)
    if snapshot.ended is not None or not alive or age is None or age <= STALE_SECONDS:
        return ""
    try:
        space = os.statvfs(paths.root)
        full = space.f_bavail * space.f_frsize < FULL_BYTES or (space.f_files > 0 and space.f_favail == 0)
    except OSError:
        full = False
    why = "the file system of the run folder is full" if full else "does its head host still write to the run folder?"
    return f"the last news are {age:.0f} s old and the run is looked after: {why}"


def holder(paths: RunPaths) -> Claim | None:
    """Who looks after a run, or did last."""
    try:
        claim = lease.newest(paths.lease)
    except OSError:
        return None
    return claim if claim is not None and claim.pid else None


def is_held(paths: RunPaths, now: float) -> bool:
    """Does a head look after the run, or may one take over soon? Where that cannot be told, the answer is yes:
    the careful one. A head on another machine is judged by the age of its last renewal."""
    try:
        claim = lease.newest(paths.lease)
        if claim is None or claim.ended is not None:
            return False
        if claim.machine == lease.machine() and lease.held_by_process(paths.lease, claim):
            return True
        return now - (paths.lease / str(claim.epoch)).stat().st_mtime <= FAILOVER_SECONDS
    except OSError:
        return True


def is_alive(paths: RunPaths, snapshot: Snapshot, now: float) -> bool | None:
    """Whether somebody looks after a run. None where fresh news make the test needless."""
    if snapshot.ended is not None:
        return None
    age = snapshot.age(now)
    if age is not None and age <= STALE_SECONDS:
        return None
    return is_held(paths, now)


class AbandonedCheck:
    """Callable: has a run been left by everybody without ending? For `until` of the live view.

    One without a log has not begun, or its head came and went before it could write one: its lease tells.
    """

    def __init__(self, paths: RunPaths, now: Callable[[], float] = time.time) -> None:
        self._paths, self._now = paths, now

    def __call__(self) -> bool:
        try:
            quiet = self._now() - self._paths.events.stat().st_mtime
        except OSError:
            return holder(self._paths) is not None and not is_held(self._paths, self._now())
        with contextlib.suppress(OSError):
            quiet = min(quiet, self._now() - self._paths.state.stat().st_mtime)
        return quiet > STALE_SECONDS and not is_held(self._paths, self._now())


def session_start(paths: RunPaths, since: int) -> int | None:
    """Returns the offset of the first `run_started` event from byte `since` on, if there is one. What precedes it is
    from the previous job, which may still have been stopping when the new one was submitted."""
    with contextlib.suppress(OSError), open(paths.events, "rb") as file:
        file.seek(since)
        for line in file:
            if b'"event":"run_started"' in line:
                return since
            since += len(line)
    return None


class ExitWatch:
    """Follows a run's events, from the byte `since` on. `code` is the exit code once the newest session has ended."""

    def __init__(self, paths: RunPaths, since: int = 0) -> None:
        self._events = event_log.Follower(paths.events, since)
        self.code: int | None = None

    def news(self) -> list[events.Event]:
        news = self._events.poll()
        for event in news:
            if event.kind in (events.Kind.RUN_STARTED, events.Kind.RUN_ENDED):
                self.code = event.data.get("code")
        return news


class EndedCheck:
    """Callable: is a run over, in order or not? For readers that follow something else than its events."""

    def __init__(self, paths: RunPaths, now: Callable[[], float] = time.time) -> None:
        self._ending, self._gone = ExitWatch(paths), AbandonedCheck(paths, now)

    def __call__(self) -> bool:
        self._ending.news()
        return self._ending.code is not None or self._gone()
