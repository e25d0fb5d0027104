"""Applies the rule of core/loss_watch.py to the losses in the heartbeats, and records what it finds.

A model that gives no finite gradient fails its ranks before that rule applies. See core/nonfinite_streaks.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

from slurm_ft.controller.loop import Supervisor
from slurm_ft.core import rollbacks
from slurm_ft.core.checkpoints import Checkpoint, Index
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.loss_watch import LossWatch
from slurm_ft.core.nonfinite_streaks import Streak, rules_out_hardware
from slurm_ft.core.rollback_state import LossRise, is_skipped
from slurm_ft.core.state import Replica, State
from slurm_ft.wire.protocol import Heartbeat, NonFiniteStreak


@dataclass
class _Reporter:
    """One attempt of a replica. `node` is its first that has a loss: others may have another kind."""

    attempt: int
    node: int
    watch: LossWatch
    step: int | None = None


class LossMonitor:
    """Each attempt begins with the level of the replica that is furthest.

    That level outlasts a controller and a job in `state.json`. An open rise is in the event log.

    Attributes:
        is_stuck: The model of the open rise gives no finite gradient, so there is no use in training on.
    """

    def __init__(self, supervisor: Supervisor, index: Index) -> None:
        self._supervisor = supervisor
        self._index = index
        self._inherited = LossWatch()
        self._reporters: dict[int, _Reporter] = {}  # by replica
        self._streaks: dict[int, tuple[Streak, LossRise]] = {}  # the latest of each replica
        self.is_stuck = False

    @property
    def has_losses(self) -> bool:
        return bool(self._reporters)

    def _all_watches(self) -> list[LossWatch]:
        return [reporter.watch for reporter in self._reporters.values()] or [self._inherited]

    def _furthest(self) -> LossWatch:
        return max(self._all_watches(), key=lambda watch: watch.last_normal_step)

    def _current_watches(self) -> list[LossWatch]:
        """Leaves out the attempts that have ended, whose own weights are gone."""
        pairs = ((replica, self._reporters.get(replica.id)) for replica in self._supervisor.state.replicas)
        current = [reporter.watch for replica, reporter in pairs if reporter and _trains(replica, reporter.attempt)]
        return current or [self._furthest()]

    def _safe_step(self) -> int | None:
        steps = (watch.safe_step for watch in self._current_watches())
        return min((step for step in steps if step is not None), default=None)

    def on_heartbeat(self, replica: int, node: int, heartbeat: Heartbeat) -> None:
        state = self._supervisor.state
        sender = state.replicas[replica]
        is_one_training = state.is_one_training or len(state.replicas) == 1
        has_model = is_one_training and not state.rollback and _trains(sender, heartbeat.get("attempt"))
        if not heartbeat.get("losses") or not has_model:
            return
        reporter = self._reporters.get(replica)
        if reporter is None or reporter.attempt != sender.attempt or node < reporter.node:
            watch = LossWatch()
            watch.load(self._furthest().to_json())
            reporter = self._reporters[replica] = _Reporter(sender.attempt, node, watch)
        if node != reporter.node:
            return
        for step, loss in heartbeat["losses"]:
            if reporter.step is None or step < reporter.step:
                reporter.watch.restart_at(step)
            reporter.step = step
            if not is_skipped(step, self._index.rollbacks):
                self._add(reporter.watch, step, loss)

    def _add(self, watch: LossWatch, step: int, loss: float) -> None:
        before = self._supervisor.state.loss_rise
        after = watch.add(step, loss, before)
        if before is None and after is not None:
            self._supervisor.record(Kind.LOSS_ROSE, **asdict(after), what=after.description)
        elif before is not None and after is None and not self._is_any_rising():
            self._supervisor.record(Kind.LOSS_SETTLED, what=f"the loss is back at {loss:.4g} in step {step}")

    def on_streak(self, replica: int, report: NonFiniteStreak) -> None:
        state = self._supervisor.state
        sender = state.replicas[replica]
        if not state.can_roll_back or state.rollback or sender.attempt != report["attempt"]:
            return
        streak = Streak(replica, sender.attempt, sender.hosts, report["first"], report["last"])
        adjoining = {earlier: rise for earlier, rise in self._streaks.values() if streak.adjoins(earlier)}
        reporter = self._reporters.get(replica)
        watch = reporter.watch if reporter else self._furthest()
        own_rise = watch.rise_to_nan(streak.first, streak.last)
        self._streaks[replica] = (streak, own_rise)
        if not rules_out_hardware(streak, list(adjoining), state):
            return
        self.is_stuck = True
        if state.loss_rise is None:
            earliest = min([*adjoining.values(), own_rise], key=lambda rise: rise.first)
            rise = replace(earliest, last=max(earliest.last, streak.last))
            self._supervisor.record(Kind.LOSS_ROSE, **asdict(rise), what=rise.description)

    def _is_any_rising(self) -> bool:
        return any(watch.is_rising for watch in self._current_watches())

    def accept(self) -> None:
        """Takes the current loss for the new level."""
        for watch in self._all_watches():
            watch.forget()
        if self._supervisor.state.loss_rise is not None:
            self._supervisor.record(Kind.LOSS_SETTLED, what="the user has accepted the higher loss", accepted=True)

    def observe(self, event: Event) -> None:
        if event.kind in (Kind.ROLLED_BACK, Kind.LOSS_SETTLED):
            self._streaks.clear()
            self.is_stuck = False
        if event.kind is Kind.ROLLED_BACK:
            for watch in self._all_watches():
                watch.go_back(event.data["step"])

    def way_back(self) -> Checkpoint | None:
        """Returns the newest checkpoint from before an open rise, or before any that may have begun unnoticed."""
        state = self._supervisor.state
        step = self._safe_step()
        if state.loss_rise is not None:
            step = state.loss_rise.first - 1
        elif state.ended is not None and not self._is_any_rising():
            step = None
        return None if step is None else rollbacks.newest_until(step, self._index.of_training())

    def to_json(self) -> dict[str, Any]:
        return self._furthest().to_json() | {"safe_step": self._safe_step(), "rollbacks": len(self._index.rollbacks)}

    def load(self, data: Mapping[str, Any]) -> None:
        self._inherited.load(data)
        for rollback in self._index.rollbacks[data["rollbacks"] :]:  # since the file was written
            self._inherited.go_back(rollback.step)


def _trains(replica: Replica, attempt: int | None) -> bool:
    return replica.state is State.TRAINING and replica.attempt == attempt
