"""Publishes each new event to the event log, to observers and to the decision loop."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from slurm_ft.controller.event_writer import EventWriter, UnwrittenEvents
from slurm_ft.controller.loop import REPLICA_LOCAL
from slurm_ft.core.events import Event, Kind
from slurm_ft.run_folder.lease import LeaseHolder

PASSIVE = frozenset(
    {Kind.COMMIT, Kind.COMMITS, Kind.PROGRESS, Kind.NOTE, Kind.KEEPER, Kind.SURVIVORS_TOLD, Kind.PROTECTION}
)
"""Events that do not wake the decision loop."""
ROUTINE = REPLICA_LOCAL | PASSIVE | {Kind.CHECKPOINT_STARTED, Kind.CHECKPOINT_ENDED}
"""Events that do not interrupt the steady state."""

log = logging.getLogger("slurm_ft.controller")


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
        self._backlog: UnwrittenEvents | None = None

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
