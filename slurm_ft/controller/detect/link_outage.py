"""Waits out an outage, in which sync steps fail and no replica can be removed, and chooses who saves for a stop."""

from __future__ import annotations

from dataclasses import dataclass

from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core import link_blame, notes, vote_errors
from slurm_ft.core.actions import SaveAndStop
from slurm_ft.core.decide import LAST_SAVE_TIMEOUT
from slurm_ft.core.events import Kind
from slurm_ft.core.link_blame import Evidence, has_committed
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RunState


@dataclass
class _Outage:
    """Lasts until a commit. `evidence` is that of its latest inquiry."""

    since: float
    evidence: Evidence
    is_announced: bool = False


class LinkOutage:
    """Tracks the current outage, if there is one. Arguments named `now` are from time.monotonic()."""

    def __init__(self, policy: Policy, supervisor: Supervisor, training: TrainingTracker) -> None:
        self._policy = policy
        self._supervisor = supervisor
        self._training = training
        self._outage: _Outage | None = None

    @property
    def _state(self) -> RunState:
        return self._supervisor.state

    @property
    def is_ongoing(self) -> bool:
        return self._outage is not None

    def end(self) -> None:
        self._outage = None

    def end_if_committed(self) -> None:
        """Ends the outage if a replica has committed the sync step that failed last."""
        if self._outage is None:
            return
        step = self._outage.evidence.step
        if any(has_committed(self._state.replicas[number], step) for number in self._state.running):
            self.end()

    def on_inquiry(
        self, evidence: Evidence, hosts: list[str], obstacle: str | None, failing_since: float, now: float
    ) -> None:
        """Begins or continues the outage after an inquiry that has removed nobody. Stops the run if it lasts too long.

        `hosts` are the nodes at fault, if any, and `obstacle` says why the run cannot do without them.
        """
        if self._outage is None:
            since = now if self._state.has_ever_synced else failing_since
            self._outage = _Outage(since, evidence)
        self._outage.evidence = evidence
        if evidence.is_conclusive:
            self._wait_or_end(self._outage, hosts, obstacle, now)

    def _wait_or_end(self, outage: _Outage, hosts: list[str], obstacle: str | None, now: float) -> None:
        patience = link_blame.patience(self._state, self._policy)
        end = link_blame.verdict(outage.evidence, hosts, self._state)
        if now - outage.since >= patience:
            within = max(self._policy.save_within, LAST_SAVE_TIMEOUT)
            self._supervisor.perform(SaveAndStop(end.code, end.why, within, end.reason_code))
            self._cut_off(outage.evidence, hosts)
        elif not outage.is_announced:
            outage.is_announced = True
            error = outage.evidence.error
            unclear = f"sync steps keep failing, and no single replica is at fault ({error})"
            what = f"{end.why}, but {obstacle}" if hosts else unclear
            text = f"{what}; the replicas keep their state and retry for up to {patience:g} s"
            if not outage.evidence.tests_have_failed:
                text += f"; {vote_errors.remedy(error)}"
            self._supervisor.record(Kind.NOTE, **notes.votes_failing(text, now - outage.since))

    def prepare_stop(self, of_inquiry: Evidence | None) -> None:
        """Chooses the savers by the outage's evidence if that is conclusive, or else by that of an open inquiry."""
        if self._outage and self._outage.evidence.is_conclusive:
            self._cut_off(self._outage.evidence, [])
        elif of_inquiry:
            self._cut_off(of_inquiry, [])

    def _cut_off(self, evidence: Evidence, hosts: list[str]) -> None:
        """Has all replicas stopped at once, except for those that are to save."""
        self.end()
        has_trained = any(progress.committed for progress in self._training.progress.replicas.values())
        is_held = evidence.step > 0 or any(self._state.replicas[number].held_steps for number in self._state.running)
        has_work_to_save = has_trained and is_held
        savers = link_blame.savers(evidence, self._state) if has_work_to_save else []
        if has_work_to_save and not savers:  # the replica that has the state is not known yet
            return
        others = [number for number in self._state.running if number not in savers]
        self._supervisor.record(Kind.CUT_OFF, replicas=others, savers=savers, hosts=hosts)


def end_trials(supervisor: Supervisor) -> None:
    """Keeps a node whose link has failed before from delaying the checkpoint of a stop."""
    state = supervisor.state
    staying = [number for number in state.running if number not in state.cut_off]
    joining = [number for number in link_blame.on_trial(staying, state) if not state.replicas[number].held_steps]
    savers = [number for number in staying if state.replicas[number].held_steps]
    if joining and savers:
        supervisor.record(Kind.CUT_OFF, replicas=joining, savers=savers, hosts=[])
