"""Holds back a quorum that would overrule a newer state (core/holders.py), and sees to it that the wait ends.

A holder is an absent replica that has committed the quorum's step, or was healed past it.

- If the holder stays away, it is asked to save. The quorum commits after the outage timeout, with a warning, but not
  before a checkpoint in progress has ended.
- If the holder fails, the quorum commits. Members that have not committed yet restart first, if a newer checkpoint was
  written after they started.
- If the holder has finished the training, the members are stopped, and replica 0 loads the final model instead.
- If a stop has half of `save_within` left and no checkpoint yet, a quorum with work of its own commits and saves.
- If a member has been that far itself, the script has rolled back on purpose, and the quorum commits.

A script without a final save may leave its result to replica 0. So once the holders have shut their Managers down
without such a save, a replica may repeat the last sync step. If they have exited and left no result (core/results.py),
replica 0 finishes the training alone or with its waiting majority, and so does a replica that has only just started.

A vote waits for up to half of the Manager's timeout, and then fails, so that the script can try again. A new controller
starts the timeouts again.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core import holders, notes
from slurm_ft.core.checkpoints import SHARED
from slurm_ft.core.events import Kind
from slurm_ft.core.hangs import HangDetector
from slurm_ft.core.holders import Proposal
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import Replica, RunState
from slurm_ft.wire.protocol import Confirm

SAVE_AFTER = 60.0
"""Seconds after which a holder that has not joined is asked to save, or half the outage timeout if that is less."""


class Ruling(NamedTuple):
    """Why a quorum must not commit, or None if it may. With `wait`, another quorum would be of no use yet."""

    refusal: str | None = None
    wait: bool = False


@dataclass
class _Hold:
    """The time for which one state has kept other replicas waiting."""

    attempt: int
    sync_steps: int
    since: float
    saved_step: int | None  # of the run's newest checkpoint at that time
    was_asked_to_save: bool = False
    has_expired: bool = False


def proposal_of(sender: int, request: Confirm, progress: RunProgress) -> Proposal:
    """Translates a request for confirmation from torchft's IDs to replica numbers.

    A member that has gone on to a later quorum counts as absent, or its commits there would pass for a rollback.
    """
    names = set(request["members"])
    named = (number for number, name in progress.members.items() if name in names)
    quorum = frozenset(number for number in named if (progress.of(number).quorum_id or 0) <= request["quorum_id"])
    return Proposal(sender, request["step"], quorum, request["is_minority"], request["hands_over"])


class HeldBack:
    """Decides whether a quorum that lacks a replica may commit.

    `save(why, timeout)` requests a checkpoint. `clock` is that of the event log.
    """

    def __init__(
        self,
        policy: Policy,
        supervisor: Supervisor,
        training: TrainingTracker,
        hangs: HangDetector,
        save: Callable[[str, float], None],
        clock: Callable[[], float],
    ) -> None:
        self._policy = policy
        self._supervisor = supervisor
        self._training = training
        self._hangs = hangs
        self._save = save
        self._clock = clock
        self._holds: dict[int, _Hold] = {}  # by holder
        self._held: dict[int, tuple[int, _Hold]] = {}  # the attempt of each replica that waits, and for what

    @property
    def _state(self) -> RunState:
        return self._supervisor.state

    def outsiders(self, request: Confirm) -> list[int]:
        """Returns the replicas that may have committed without this quorum, and can be asked."""
        names = set(request["members"])
        running = self._state.running
        absent = (number for number, name in self._training.progress.members.items() if name not in names)
        return [number for number in absent if number in running and not self._state.replicas[number].unreachable]

    def judge(self, sender: int, request: Confirm) -> Ruling:
        """Brings the waits for newer states up to date, and rules whether the sender's quorum may commit."""
        self._supervisor.flush_all_commits()
        state = self._state
        members = self._training.progress.members
        proposal = proposal_of(sender, request, self._training.progress)
        running = state.running
        if sender not in running:
            return Ruling("this attempt has failed")
        finished = {replica.id for replica in state.replicas if holders.has_finished(replica, state)}
        peers = [number for number in members if number in running or number in finished]
        newer = holders.newer_holders(proposal, peers, state)
        for holder in newer:
            self._begin_hold(holder)
            self._advance_hold(holder, proposal)

        awaited = [holder for holder in newer if not self._holds[holder.id].has_expired]
        if awaited:
            self._hangs.held_back(time.monotonic())
            self._note_held(proposal, awaited[0])
            return Ruling(holders.describe(awaited[0]), wait=not any(map(self._hangs.all_ranks_wait, awaited)))
        if self._must_load_checkpoint(proposal):
            return Ruling(self._restart_members(proposal))
        self._note_repetition(sender, holders.repeated_steps(proposal, peers, state))
        return Ruling()

    def _begin_hold(self, holder: Replica) -> None:
        """Starts to time the wait for the holder's current state, unless that is being timed."""
        hold = self._holds.get(holder.id)
        if hold is None or (hold.attempt, hold.sync_steps) != (holder.attempt, holder.held_steps):
            saved_step = self._state.saved_steps.get(SHARED)
            self._holds[holder.id] = _Hold(holder.attempt, holder.held_steps, self._clock(), saved_step)

    def _advance_hold(self, holder: Replica, proposal: Proposal) -> None:
        """Asks the holder to save in time, and ends the wait for it once that has lasted too long."""
        hold = self._holds[holder.id]
        waited = self._clock() - hold.since
        if hold.has_expired or self._is_exempt_from_timeout(holder, waited):
            return
        is_time_to_save = waited >= min(SAVE_AFTER, self._policy.outage_timeout / 2)
        if is_time_to_save and not hold.was_asked_to_save and not self._state.stop:
            hold.was_asked_to_save = True
            self._save(f"the other replicas cannot heal from replica {holder.id}", self._policy.outage_timeout - waited)
        if waited >= self._policy.outage_timeout or self._blocks_last_save(hold, proposal):
            hold.has_expired = True
            self._supervisor.note(
                f"warning: replica {holder.id} has not shared its state of sync step {holder.held_steps - 1} within "
                f"{waited:.0f} s, so the others continue without it; --outage-timeout sets this limit"
            )

    def _is_exempt_from_timeout(self, holder: Replica, waited: float) -> bool:
        """Returns whether the holder's state is the result of the training, or a checkpoint is in progress."""
        state = self._state
        has_trained_on = max(holder.furthest or 0, holder.held_steps) > state.saved_steps.get(SHARED, 0)
        is_final = bool(state.writes.final_ids) and not has_trained_on
        is_being_saved = any(map(state.is_saving, state.replicas)) and waited < self._policy.save_timeout
        return holder.has_finished or is_final or is_being_saved

    def _blocks_last_save(self, hold: _Hold, proposal: Proposal) -> bool:
        """Returns whether a stop is running out of time, and the sender has work that is better than no checkpoint."""
        state = self._state
        if not state.stop or state.save is None or state.replicas[proposal.sender].committed is None:
            return False
        half_time = state.save.due - self._policy.save_within / 2
        return self._clock() >= half_time and state.saved_steps.get(SHARED) == hold.saved_step

    def _note_held(self, proposal: Proposal, holder: Replica) -> None:
        """Records that the quorum's members wait for `holder`, unless the log already says so."""
        hold = self._holds[holder.id]
        members = sorted({proposal.sender, *proposal.quorum})
        held = {number: (self._state.replicas[number].attempt, hold) for number in members}
        if all(self._held.get(number) == entry for number, entry in held.items()):
            return
        self._held |= held
        may_lack_last_step = holder.committed == proposal.step and not proposal.hands_over
        may_finish_alone = not proposal.is_minority or may_lack_last_step
        may_write = 0 in members and may_finish_alone and not holder.has_finished
        step = holder.held_steps - 1
        self._supervisor.record(Kind.HELD_BACK, holder.id, replicas=members, step=step, may_write=may_write)

    def _note_repetition(self, sender: int, sync_steps: int) -> None:
        if sync_steps > self._state.replicas[sender].repeated_steps:
            text = notes.WARNING_PREFIX + holders.describe_repetition(sender, "trains", sync_steps)
            self._supervisor.record(Kind.NOTE, sender, **notes.repeats(text, sync_steps))

    def _must_load_checkpoint(self, proposal: Proposal) -> bool:
        """Returns whether a newer state has reached the disk since the members started."""
        state = self._state
        may_write_result = state.training_is_finished and not state.writes.final_writer  # it would not be restarted
        return not may_write_result and holders.has_missed_checkpoint(proposal, state)

    def _restart_members(self, proposal: Proposal) -> str:
        """Fails the members, so that they restart from the newer checkpoint. Returns the reason."""
        state = self._state
        what = f"it must load the newer checkpoint of training step {state.saved_steps[SHARED]}"
        for number, attempt in state.running.items():
            if number == proposal.sender or number in proposal.quorum:
                self._supervisor.record(Kind.RANK_FAILED, number, attempt=attempt, rank=None, what=what, requested=True)
        return what
