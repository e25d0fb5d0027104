"""Publishes each new event to the event log, to observers and to the decision loop.

A thread writes the log, so that the controller's loop does not wait for the file system. While that is full or stalled,
events are buffered in memory. The buffer is unbounded: a night's events are small, and the run's state may depend on
any of them.

Launching a job step first waits briefly for the log. After a crash, the log therefore contains every job step but the
last, and shows that the last may exist. No job step is launched during a stall, because its agents would have to read
the run folder.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from slurm_ft.controller.loop import REPLICA_LOCAL
from slurm_ft.core.events import Event, Kind
from slurm_ft.run_folder.event_log import EventLog
from slurm_ft.run_folder.lease import LeaseHolder

STALLED_AFTER = 1.0
"""The file system counts as stalled once a write has taken this many seconds."""
FLUSH_TIMEOUT = 0.5
"""Seconds to wait for earlier events to reach the disk. There is no wait once the file system has stalled."""
RETRY_INTERVAL = 0.25
CLOSE_TIMEOUT = 5.0
NOT_RESPONDING = "the run folder's file system is not responding"

PASSIVE = frozenset(
    {Kind.COMMIT, Kind.COMMITS, Kind.PROGRESS, Kind.NOTE, Kind.KEEPER, Kind.SURVIVORS_TOLD, Kind.PROTECTION}
)
"""Events that do not wake the decision loop."""
ROUTINE = REPLICA_LOCAL | PASSIVE | {Kind.CHECKPOINT_STARTED, Kind.CHECKPOINT_ENDED}
"""Events that do not interrupt the steady state."""


log = logging.getLogger("slurm_ft.controller")


@dataclass(frozen=True)
class _UnwrittenEvents:
    """Events that could not be written: since when (monotonic seconds), how many, and why."""

    since: float
    waiting: int
    what: str


class EventWriter:
    """The only writer of a run's events. It uses `log` only from its own thread."""

    def __init__(self, log: EventLog, clock: Callable[[], float] = time.monotonic) -> None:
        self._log = log
        self._clock = clock
        # Guards the fields below. It is never held during a write, which may block for as long as the file system does.
        self._changed = threading.Condition()
        self._waiting: list[str] = []  # lines that the thread has not taken yet
        self._writing = 0  # lines that it has taken, and that are not on disk yet
        self._write_began: float | None = None  # None between writes
        self._failing_since: float | None = None  # None while writes succeed
        self._error = ""
        self._cleared_backlog: _UnwrittenEvents | None = None
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="events", daemon=True)
        self._thread.start()

    def set_write_hook(self, hook: Callable[[], None]) -> None:
        """Calls `hook` before each write. It can inject a fault by blocking or by raising OSError."""
        self._log.before_write = hook

    def append(self, event: Event) -> None:
        line = event.to_line()  # in the caller's thread, so that serialization errors are raised there
        with self._changed:
            self._waiting.append(line)
            self._changed.notify_all()

    @property
    def backlog(self) -> _UnwrittenEvents | None:
        """The current backlog, or None if writes are succeeding."""
        with self._changed:
            count = len(self._waiting) + self._writing
            if self._failing_since is not None:
                return _UnwrittenEvents(self._failing_since, count, self._error)
            if self._write_began is not None and self.stalled:
                return _UnwrittenEvents(self._write_began, count, NOT_RESPONDING)
            return None

    def pop_cleared_backlog(self) -> _UnwrittenEvents | None:
        """Returns, once, the last backlog that has since been written."""
        with self._changed:
            ended = self._cleared_backlog
            self._cleared_backlog = None
            return ended

    @property
    def stalled(self) -> bool:
        """Whether the current write has taken longer than STALLED_AFTER."""
        began = self._write_began
        return began is not None and self._clock() - began > STALLED_AFTER

    def flush(self, seconds: float) -> bool:
        """Waits up to `seconds` and returns whether all events are written. Does not wait if there is a backlog."""
        deadline = time.monotonic() + seconds
        with self._changed:
            while self._has_unwritten_lines():
                remaining = deadline - time.monotonic()
                if remaining <= 0 or self._is_behind():
                    return False
                self._changed.wait(min(remaining, RETRY_INTERVAL))
        return True

    def close(self, seconds: float = CLOSE_TIMEOUT) -> bool:
        """Retries pending writes for up to `seconds`, then stops the thread. Returns whether all are written."""
        deadline = time.monotonic() + seconds
        with self._changed:
            while self._has_unwritten_lines() and time.monotonic() < deadline:
                self._changed.wait(0.05)
            done = not self._has_unwritten_lines()
            self._closed = True
            self._changed.notify_all()
        if done:
            self._thread.join(1.0)
        return done

    def _has_unwritten_lines(self) -> bool:
        return bool(self._waiting or self._writing)

    def _is_behind(self) -> bool:
        """Returns whether writes are failing or stalled."""
        return self._failing_since is not None or self.stalled

    def _run(self) -> None:
        while self._write_batch():
            pass
        self._log.close()

    def _write_batch(self) -> bool:
        """Writes the next batch, in the writer's thread. Returns False when the thread should exit."""
        with self._changed:
            while not self._waiting and self._log.flushed:  # after an error, the log holds lines to retry
                if self._closed:
                    return False
                self._changed.wait()
            batch = self._waiting
            self._waiting = []
            self._writing += len(batch)
            began = self._clock()
            self._write_began = began
        error = self._log.extend(batch)
        with self._changed:
            was_late = self._is_behind()
            since = began if self._failing_since is None else self._failing_since
            self._write_began = None
            self._changed.notify_all()
            if error is not None:
                self._failing_since = since
                self._error = f"the run folder cannot be written: {error.strerror}"
                if self._closed:
                    return False
                self._changed.wait(RETRY_INTERVAL)
                return True
            if was_late:
                self._cleared_backlog = _UnwrittenEvents(since, self._writing, self._error or NOT_RESPONDING)
            self._writing = 0
            self._failing_since = None
            self._error = ""
            return True


class Recorder:
    """Publishes events while the controller holds the lease, and drops them afterwards."""

    def __init__(self, writer: EventWriter, lease: LeaseHolder) -> None:
        self.writer = writer
        self._lease = lease
        self.observers: list[Callable[[Event], None]] = []
        """Called with each event before it is applied to the run's state."""
        self.wakeup = asyncio.Event()
        """Set when the decision loop should run."""
        self.session_info: dict[str, Any] = {}
        """The data of this session's RUN_STARTED event, and its time as `started`."""
        self.steady_since = 0.0
        self._backlog: _UnwrittenEvents | None = None

    @property
    def job_id(self) -> str:
        return str(self.session_info.get("job_id", ""))

    def write(self, event: Event) -> None:
        if not self._lease.may_act():
            self.wakeup.set()
            return
        self.writer.append(replace(event, epoch=self._lease.epoch))
        if event.kind is Kind.RUN_STARTED:
            self.session_info = {**event.data, "started": event.t}
        for observer in self.observers:
            observer(event)
        if event.kind not in PASSIVE:
            self.wakeup.set()
        if event.kind not in ROUTINE:
            self.steady_since = event.t

    def report_backlog(self, note: Callable[[str], None]) -> None:
        """Logs when events start to pile up in memory, and calls `note` once they have been written."""
        previous = self._backlog
        self._backlog = self.writer.backlog
        if self._backlog is not None and previous is None:
            log.error("training continues, and events are buffered in memory: %s", self._backlog.what)
        if cleared := self.writer.pop_cleared_backlog():
            seconds = time.monotonic() - cleared.since
            note(f"{cleared.what}: {cleared.waiting} events waited in memory for up to {seconds:.1f} s")
