"""Rebuilds the state of a run from its event log, for a controller that is starting."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from slurm_ft.controller.agents import Deliveries
from slurm_ft.core import notes
from slurm_ft.core.checkpoints import Index
from slurm_ft.core.commits import join_records
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.jit import JitIndex
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.state import RunState
from slurm_ft.core.transitions import observe
from slurm_ft.run_folder.event_log import Follower
from slurm_ft.util.files import relocated


@dataclass
class History:
    """The result of replaying the event log.

    `epoch` is the highest epoch in the log, and `saves` has the checkpoint events of all sessions. `started` is the
    RUN_STARTED event of the last session, which `state`, `training`, `keepers`, `pauses` and `deliveries` describe.

    Replay it in a thread: a log of millions of lines can take a minute, and the lease must be renewed meanwhile.
    """

    epoch: int = 0
    saves: list[Event] = field(default_factory=list)
    started: Event | None = None
    state: RunState = field(default_factory=RunState)
    training: RunProgress = field(default_factory=RunProgress)
    keepers: list[Event] = field(default_factory=list)
    pauses: list[Event] = field(default_factory=list)
    deliveries: Deliveries = field(default_factory=lambda: Deliveries(1))
    trained: bool = False
    """Whether any session has made progress."""
    earlier_step: int = 0
    jit: JitIndex = field(default_factory=JitIndex)
    protection: Mapping[str, Any] | None = None
    """The last session's latest statement of protection."""
    protection_verified: bool = False
    """Whether any session has passed --require-protection."""

    @property
    def session(self) -> str | None:
        """The ID of the last session, if there was one."""
        return self.started.data.get("session") if self.started else None

    @property
    def step_reached(self) -> int:
        """The training step of the last session that reported one, or 0."""
        return self.training.step or self.earlier_step

    def saves_in(self, folder: str) -> list[Event]:
        """Returns `saves` for a run folder that may have been moved or copied to `folder` since the last session."""
        old = self.started.data.get("folder", "") if self.started else ""
        has_moved = bool(old and folder) and old != folder
        return [_after_move(event, old, folder) for event in self.saves] if has_moved else self.saves

    def catch_up(self, log: Follower) -> None:
        """Applies the events that were appended since the last call."""
        for event in join_records(log.stream()):
            self.observe(event)

    def observe(self, event: Event) -> None:
        self.epoch = max(self.epoch, event.epoch)
        self.jit.observe(event)
        if event.kind in Index.KINDS:
            self.saves.append(event)
        self.trained = self.trained or event.kind is Kind.PROGRESSED
        if event.kind is Kind.RUN_STARTED:
            self.saves = self.saves_in(event.data.get("folder", ""))
            self.earlier_step = self.step_reached
            self.protection = None
            self.started = event
            self.state = RunState()
            self.training = RunProgress()
            self.keepers = []
            self.pauses = []
            self.deliveries = Deliveries(int(event.data["ranks_per_host"]))
        if self.started is None:
            return
        self.state = observe(self.state, event)
        self.training.replay(event)
        self.deliveries.replay(event)
        if event.kind is Kind.ROLLED_BACK:
            self.earlier_step = event.data["step"]
        elif event.kind is Kind.KEEPER:
            self.keepers.append(event)
        elif event.kind is Kind.SAVE_PAUSED:
            self.pauses.append(event)
        elif event.kind is Kind.PROTECTION:
            self.protection = event.data
        elif notes.topic(event) is notes.Topic.PROTECTION_VERIFIED:
            self.protection_verified = True


def _after_move(event: Event, old: str, new: str) -> Event:
    data = dict(event.data)
    for key in data.keys() & {"path", "model"}:
        data[key] = relocated(data[key], old, new)
    # Retention deletes `files`. Those outside the folder may still belong to the run that it was copied from.
    data["files"] = [relocated(file, old, new) for file in data.get("files", ()) if file.startswith(f"{old}/")]
    return replace(event, data=data)
