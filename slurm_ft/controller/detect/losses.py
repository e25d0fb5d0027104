"""Applies the rule of core/loss_watch.py to the losses in the heartbeats, and records what it finds."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from slurm_ft.controller.loop import Supervisor
from slurm_ft.core import rollbacks
from slurm_ft.core.checkpoints import Checkpoint, Index
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.loss_watch import LossWatch
from slurm_ft.core.rollback_state import is_skipped
from slurm_ft.core.state import State
from slurm_ft.wire.protocol import Heartbeat


class LossMonitor:
    """The level of the loss outlasts a controller and a job in `state.json`. An open rise is in the event log."""

    def __init__(self, supervisor: Supervisor, index: Index) -> None:
        self._supervisor = supervisor
        self._index = index
        self._node: int | None = None  # the first of a replica that has a loss; others may have another kind
        self._steps: dict[int, int] = {}  # the last of each replica
        self.watch = LossWatch()

    def on_heartbeat(self, replica: int, node: int, heartbeat: Heartbeat) -> None:
        state = self._supervisor.state
        sender = state.replicas[replica]
        has_model = sender.state is State.TRAINING and heartbeat.get("attempt") == sender.attempt
        is_one_training = state.is_one_training or len(state.replicas) == 1
        if not heartbeat.get("losses") or not has_model or not is_one_training or state.rollback:
            return
        if self._node is None or node < self._node:
            self._node = node
        if node != self._node:
            return
        for step, loss in heartbeat["losses"]:
            if step < self._steps.get(replica, math.inf):
                self.watch.restart_at(step)
            self._steps[replica] = step
            self._add(step, loss)

    def _add(self, step: int, loss: float) -> None:
        if is_skipped(step, self._index.rollbacks):
            self.watch.pass_over(step)
            return
        before = self._supervisor.state.loss_rise
        after = self.watch.add(step, loss, before)
        if before is None and after is not None:
            self._supervisor.record(Kind.LOSS_ROSE, **asdict(after), what=after.description)
        elif before is not None and after is None:
            self._supervisor.record(Kind.LOSS_SETTLED, what=f"the loss is back at {loss:.4g} in step {step}")

    def accept(self) -> None:
        """Takes the current loss for the new level."""
        self.watch.forget()
        if self._supervisor.state.loss_rise is not None:
            self._supervisor.record(Kind.LOSS_SETTLED, what="the user has accepted the higher loss", accepted=True)

    def observe(self, event: Event) -> None:
        if event.kind is Kind.ROLLED_BACK:
            self.watch.go_back(event.data["step"])

    def way_back(self) -> Checkpoint | None:
        """Returns the newest checkpoint from before an open rise, or before any that may have begun unnoticed."""
        state = self._supervisor.state
        step = self.watch.safe_step
        if state.loss_rise is not None:
            step = state.loss_rise.first - 1
        elif state.ended is not None and not self.watch.is_rising:
            step = None
        return None if step is None else rollbacks.newest_until(step, self._index.of_training())

    def to_json(self) -> dict[str, Any]:
        return self.watch.to_json() | {"rollbacks": len(self._index.rollbacks)}

    def load(self, data: Mapping[str, Any]) -> None:
        self.watch.load(data)
        for rollback in self._index.rollbacks[data["rollbacks"] :]:  # since the file was written
            self.watch.go_back(rollback.step)
