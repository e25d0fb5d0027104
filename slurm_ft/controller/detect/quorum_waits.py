"""Lets a quorum go on without a stalled replica, long before core/hangs.py restarts that replica.

torchft sends heartbeats from a native thread, so the Lighthouse takes a hung replica for a late one. It waits for the
join timeout, and for good if the others are no majority of those with heartbeats. So the agents of a replica that is
left out hold its heartbeats back (agent/lighthouse_proxy.py). Once it wakes, it heals like any late replica, and
held_back.py keeps it from committing its outdated state.

The notes carry all lasting state (core/progress.py). A new controller only starts the timers again.

Peers that are already in a collective with the replica first wait for the timeout `collective`, which counts toward the
limit here. The replica is not left out before the join timeout:

- in a phase that the script has announced with `report_phase`, or while it writes a checkpoint;
- for a pause that the waiting replicas have shared, or while it advances slowly;
- for the rest of the job, once it has woken after being left out;
- in the first steps of an attempt, or in the last step if the script reports `total_steps`;
- with a longer `--timeout join`, with `--hang-after 0`, or with the user's own Lighthouse.

An evaluation is awaited even longer (evaluations.py), unless the run stops: then it must not delay the checkpoint. Any
other pause may then take only a share of `save_within`.

Once too few replicas remain after the end of a training, one that still asks for a quorum is ended. core/run_end.py
spares a replica with the final weights. But with uneven data, it may want another step.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from slurm_ft.controller.detect.activity import SKEW, Activities, is_in_ordinary_phase, is_training
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core import notes
from slurm_ft.core.events import Kind
from slurm_ft.core.hangs import HangDetector, is_finishing
from slurm_ft.core.ranges import to_ranges
from slurm_ft.core.spec import Lighthouse, Policy
from slurm_ft.core.state import Replica, RunState
from slurm_ft.core.training_hangs import FACTOR
from slurm_ft.wire.protocol import Confirm, Heartbeat

MIN_WAIT = 60.0
"""A replica is left out after this many seconds, or FACTOR step times if that is longer."""
NOTICE = 0.25
"""The share of that time after which the log says who waits for whom."""
STOP_SHARE = 1 / 6
"""The share of `save_within` for which a stop waits for a replica that is not writing."""


@dataclass(frozen=True)
class _Wait:
    """The replicas that are `asking` for a quorum. `leader` is the one with the newest state."""

    asking: list[int]
    leader: Replica
    may_go_on: bool  # they can train without the others
    must_save: bool  # they have to write the checkpoint of a stop


@dataclass(frozen=True)
class _LeaveOut:
    """The training goes on without a replica that has stalled for `seconds`."""

    seconds: float


@dataclass(frozen=True)
class _Announce:
    """The log says who has waited for a replica that has stalled for `seconds`."""

    seconds: float


class QuorumWaits:
    """Decides when the replicas that wait for a quorum go on without a late one.

    Arguments named `now` are from time.monotonic().
    """

    def __init__(
        self,
        policy: Policy,
        supervisor: Supervisor,
        training: TrainingTracker,
        hangs: HangDetector,
        activities: Activities,
    ) -> None:
        self._supervisor = supervisor
        self._training = training
        self._hangs = hangs
        self._has_own_timeout = not policy.hang_after or policy.lighthouse.join_timeout_ms > Lighthouse.join_timeout_ms
        self._min_replicas = policy.min_replicas
        self._stop_wait = STOP_SHARE * policy.save_within
        self._activities = activities
        self._hopeless = _HopelessWaits(policy, supervisor, activities)

    def on_heartbeat(self, replica: Replica, index: int, heartbeat: Heartbeat, now: float) -> None:
        """Updates a replica's activity from a heartbeat of its current attempt."""
        state = self._supervisor.state
        progress = self._training.progress.of(replica.id)
        count = progress.position + progress.optimizer_moves
        self._activities.on_heartbeat(replica, index, heartbeat, count, now)

        is_announced = state.is_writing(replica) or not is_in_ordinary_phase(replica)
        waits_itself = self._hangs.all_ranks_wait(replica)
        if is_training(replica):
            self._hangs.pauses.observe(replica.id, count, waits_itself, now)
        if is_announced or waits_itself or not replica.is_donor:
            self._activities.excuse(replica.id, now)
        note = self._training.progress.awaited.get(replica.id)
        if not note or not replica.is_donor:
            return
        if waits_itself or progress.position > notes.position_of(note):
            self._on_woken(replica)

    def _on_woken(self, replica: Replica) -> None:
        text = f"replica {replica.id} makes progress again"
        if self._training.progress.is_left_out(replica) and not self._supervisor.state.stop:
            text += self._outlook(replica)
            text += (
                '. If it has paused on purpose, call report_phase("eval") before such a '
                'pause, and report_phase("train") after it. Its later pauses get the full join timeout'
            )
        self._supervisor.record(Kind.NOTE, replica.id, **notes.woken(text))

    def _outlook(self, replica: Replica) -> str:
        """Returns what follows for a replica that wakes after it was left out, as the end of a sentence."""
        state = self._supervisor.state
        have_all_left = all(peer.has_left for peer in state.replicas if peer.id != replica.id)
        has_no_donor = state.training_is_finished or have_all_left
        return " after its peers have finished" if has_no_donor else ", and heals from its peers"

    def on_quorum(self, request: Confirm, now: float) -> None:
        """Leaves out the awaited replicas that a quorum lacks. The join timeout may have ended the wait first."""
        for number in self._training.progress.awaited.keys() & self._activities.by_replica.keys():
            replica = self._supervisor.state.replicas[number]
            is_absent = self._training.progress.of(number).member not in request["members"]
            if is_absent and self._is_expected(replica, request["step"]):
                self._leave_out(replica, now - self._activities.by_replica[number].stalled_since)

    def check(self, now: float) -> None:
        """Reports or leaves out the replicas that keep others waiting for a quorum."""
        if all(now - activity.asked_at < SKEW for activity in self._activities.by_replica.values()):
            return
        self._supervisor.flush_all_commits()
        state = self._supervisor.state
        wait = self._current_wait(state, now)
        if wait is None:
            return
        if state.training_is_finished:
            self._hopeless.check(wait.asking, now)
        late = {
            number: each.stalled_since
            for number, each in self._activities.by_replica.items()
            if number not in wait.asking
        }
        shared = self._hangs.pauses.shared(late, state)
        for number in late:
            replica = state.replicas[number]
            match self._judge(replica, wait, state, shared[number], now):
                case _LeaveOut(seconds):
                    self._leave_out(replica, seconds)
                case _Announce(seconds):
                    self._announce(replica, wait, seconds)

    def _current_wait(self, state: RunState, now: float) -> _Wait | None:
        """Returns who waits for a quorum, or None if no replica with the state has waited for long."""
        watched = state.running.keys() & self._activities.by_replica.keys()
        asking = sorted(number for number in watched if self._activities.by_replica[number].asked_at <= now)
        donors = [state.replicas[number] for number in asking if state.replicas[number].is_donor]
        leader = max(donors, key=lambda donor: donor.sync_steps, default=None)
        if leader is None or now - self._activities.by_replica[leader.id].asked_at < SKEW:
            return None
        are_enough = state.quorum_lowered or len(asking) >= state.required_replicas(self._min_replicas)
        if not are_enough:
            return _Wait(asking, leader, may_go_on=False, must_save=False)
        may_go_on = not self._training.progress.of(leader.id).is_at_last_step
        # If most replicas still evaluate, they are about to come back together.
        must_save = bool(state.stop) and 2 * len(asking) >= len(state.running)
        return _Wait(asking, leader, may_go_on, must_save)

    def _judge(
        self, replica: Replica, wait: _Wait, state: RunState, shared_seconds: float, now: float
    ) -> _LeaveOut | _Announce | None:
        """Returns what to do about a late replica. Its peers have shared `shared_seconds` of its stall."""
        if not self._is_expected(replica, wait.leader.sync_steps):
            return None
        activity = self._activities.by_replica[replica.id]
        if wait.must_save and self._delays_stop(replica, wait, state, now):
            return _LeaveOut(now - activity.timer.step_times.moved_at)  # a stop accepts no excuse

        seconds = now - activity.stalled_since
        lag = seconds - shared_seconds
        limit = max(MIN_WAIT, FACTOR * activity.step_seconds)
        has_woken = self._training.progress.of(replica.id).has_woken
        keeps_join_timeout = self._has_own_timeout or has_woken
        if lag >= limit and wait.may_go_on and not keeps_join_timeout:
            return _LeaveOut(seconds)
        if lag >= NOTICE * limit and replica.id not in self._training.progress.awaited:
            return _Announce(seconds)
        return None

    def _delays_stop(self, replica: Replica, wait: _Wait, state: RunState, now: float) -> bool:
        """Returns whether a late replica holds up the checkpoint of a stop for longer than it may."""
        if replica.is_evaluating:
            return True
        if self._has_own_timeout or state.is_writing(replica):
            return False
        due = self._activities.by_replica[wait.leader.id].asked_at
        if self._training.progress.has_constant_batch:  # it may have the larger share of that
            step_began = self._activities.by_replica[replica.id].timer.step_times.moved_at
            due = max(due, step_began + self._hangs.step_seconds(replica.id))
        return now - due >= self._stop_wait

    def _is_expected(self, replica: Replica, step: int) -> bool:
        """Returns whether the replica is due in the quorum of sync step `step`. One that is ahead has a newer state."""
        if not is_training(replica) or is_finishing(replica, self._supervisor.state):
            return False
        return replica.sync_steps <= step and not self._training.progress.is_left_out(replica)

    def _announce(self, replica: Replica, wait: _Wait, seconds: float) -> None:
        if len(wait.asking) > 1:
            subject = f"replicas {to_ranges(wait.asking)} wait"
        else:
            subject = f"replica {wait.leader.id} waits"
        position = self._training.progress.of(replica.id).position
        note = notes.awaited(f"{subject} for replica {replica.id}", seconds, position)
        self._supervisor.record(Kind.NOTE, replica.id, **note)

    def _leave_out(self, replica: Replica, seconds: float) -> None:
        position = self._training.progress.of(replica.id).position
        note = notes.left_out(f"the training goes on without replica {replica.id}", seconds, position)
        self._supervisor.record(Kind.NOTE, replica.id, **note)


class _HopelessWaits:
    """Fails the replicas that have asked for a quorum for `finish_grace`, although too few remain.

    Arguments named `now` are from time.monotonic().
    """

    def __init__(self, policy: Policy, supervisor: Supervisor, activities: Activities) -> None:
        self._supervisor = supervisor
        self._activities = activities
        self._min_replicas = policy.min_replicas
        self._finish_grace = policy.finish_grace
        self._too_few_since = math.inf

    def check(self, asking: list[int], now: float) -> None:
        """Judges the replicas that are `asking` for a quorum. Call it only after the end of the training."""
        state = self._supervisor.state
        members = sum(not state.replicas[number].has_left for number in state.running)
        if members >= state.required_replicas(self._min_replicas):
            return
        # An earlier wait says nothing, and the heartbeat that reports its end may not have arrived yet.
        self._too_few_since = min(self._too_few_since, now)
        for number in asking:
            replica = state.replicas[number]
            trains = is_training(replica) and is_in_ordinary_phase(replica)
            waited = now - max(self._activities.by_replica[number].asked_at, self._too_few_since)
            if trains and waited >= self._finish_grace:
                minimum = state.describe_minimum(self._min_replicas)
                what = f"it wants another sync step, but its peers have finished and {minimum}"
                self._supervisor.record(Kind.RANK_FAILED, number, attempt=replica.attempt, rank=None, what=what)
