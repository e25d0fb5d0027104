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

Once too few replicas remain after the end of a training, one that still asks for a quorum is ended.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from slurm_ft.controller.detect.activity import SKEW, Activity
from slurm_ft.controller.detect.alerts import StallTimer
from slurm_ft.controller.detect.evaluations import Evaluations
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core import notes, phases, vote_errors
from slurm_ft.core.events import Kind
from slurm_ft.core.hangs import HangDetector, is_finishing
from slurm_ft.core.ranges import to_ranges
from slurm_ft.core.spec import Lighthouse, Policy
from slurm_ft.core.state import Replica, RunState
from slurm_ft.core.training_hangs import FACTOR
from slurm_ft.wire.protocol import Confirm, Heartbeat, SyncFailed

MIN_WAIT = 60.0
"""A replica is left out after this many seconds, or FACTOR step times if that is longer."""
NOTICE = 0.25
"""The share of that time after which the log says who waits for whom."""
STOP_SHARE = 1 / 6
"""The share of `save_within` for which a stop waits for a replica that is not writing."""
ORDINARY_PHASES = frozenset({phases.TRAIN, "imported", "joined", *phases.RESUMED})
"""Any other phase announces a pause."""


@dataclass(frozen=True)
class _Wait:
    """The replicas that are `asking` for a quorum. `leader` is the one with the newest state."""

    asking: list[int]
    leader: Replica
    may_go_on: bool  # they can train without the others
    must_save: bool  # they have to write the checkpoint of a stop


def _is_training(replica: Replica) -> bool:
    return replica.is_donor and not replica.has_left


def _is_in_ordinary_phase(replica: Replica) -> bool:
    return ORDINARY_PHASES.issuperset(replica.phases.values())


class QuorumWaits:
    """Decides when the replicas that wait for a quorum go on without a late one.

    Arguments named `now` are from time.monotonic().
    """

    def __init__(self, policy: Policy, supervisor: Supervisor, training: TrainingTracker, hangs: HangDetector) -> None:
        self._supervisor = supervisor
        self._training = training
        self._hangs = hangs
        self._has_own_timeout = not policy.hang_after or policy.lighthouse.join_timeout_ms > Lighthouse.join_timeout_ms
        self._min_replicas = policy.min_replicas
        self._stop_wait = STOP_SHARE * policy.save_within
        self._finish_grace = policy.finish_grace
        self._too_few_since = math.inf  # for a quorum, after the end of the training
        self._timed_out_quorum: int | None = None  # the last in which a collective has timed out
        self.activities: dict[int, Activity] = {}
        self._evaluations = Evaluations(policy, supervisor, self.activities)

    def on_heartbeat(self, replica: Replica, index: int, heartbeat: Heartbeat, now: float) -> None:
        """Updates a replica's activity from a heartbeat of its current attempt."""
        state = self._supervisor.state
        progress = self._training.progress.of(replica.id)
        count = progress.position + progress.optimizer_moves
        activity = self.activities.setdefault(replica.id, Activity(StallTimer(count, now)))
        activity.timer.advance(count, now)
        activity.heartbeats[index] = heartbeat
        all_ask = sum(each.get("asks", 0) for each in activity.heartbeats.values()) >= replica.ranks
        activity.asked_at = min(activity.asked_at, now) if all_ask else math.inf

        is_announced = state.is_writing(replica) or not _is_in_ordinary_phase(replica)
        waits_itself = self._hangs.all_ranks_wait(replica)
        if _is_training(replica):
            self._hangs.pauses.observe(replica.id, count, waits_itself, now)
        if is_announced or waits_itself or not replica.is_donor:
            activity.excused_at = now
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

    def on_sync_failed(self, report: SyncFailed, now: float) -> None:
        is_news = report["quorum_id"] != self._timed_out_quorum  # the replicas repeat their reports
        if is_news and vote_errors.TIMEOUT.search(report["error"]):
            self._timed_out_quorum = report["quorum_id"]
            waited = min(report["seconds"], vote_errors.stalled_seconds(report["error"]))
            self._hangs.pauses.collective_timed_out(waited, now)

    def on_quorum(self, request: Confirm, now: float) -> None:
        """Leaves out the awaited replicas that a quorum lacks. The join timeout may have ended the wait first."""
        for number in self._training.progress.awaited.keys() & self.activities.keys():
            replica = self._supervisor.state.replicas[number]
            is_absent = self._training.progress.of(number).member not in request["members"]
            if is_absent and self._is_expected(replica, request["step"]):
                self._leave_out(replica, now - self.activities[number].stalled_since)

    def check(self, now: float) -> None:
        """Reports or leaves out the replicas that keep others waiting for a quorum."""
        self._evaluations.check(self._training.progress, now)
        if all(now - activity.asked_at < SKEW for activity in self.activities.values()):
            return
        self._supervisor.flush_all_commits()
        state = self._supervisor.state
        wait = self._current_wait(state, now)
        if wait is None:
            return
        if state.training_is_finished:
            self._end_hopeless_waits(wait.asking, now)
        late = {number: each.stalled_since for number, each in self.activities.items() if number not in wait.asking}
        shared = self._hangs.pauses.shared(late, state)
        for number, since in late.items():
            replica = state.replicas[number]
            if not self._is_expected(replica, wait.leader.sync_steps):
                continue
            if wait.must_save and self._delays_stop(replica, wait, state, now):
                self._leave_out(replica, now - self.activities[number].timer.step_times.moved_at)
            else:
                self._check_late(replica, wait, now - since, shared[number])

    def _current_wait(self, state: RunState, now: float) -> _Wait | None:
        """Returns who waits for a quorum, or None if no replica with the state has waited for long."""
        watched = state.running.keys() & self.activities.keys()
        asking = sorted(number for number in watched if self.activities[number].asked_at <= now)
        donors = [state.replicas[number] for number in asking if state.replicas[number].is_donor]
        leader = max(donors, key=lambda donor: donor.sync_steps, default=None)
        if leader is None or now - self.activities[leader.id].asked_at < SKEW:
            return None
        are_enough = state.quorum_lowered or len(asking) >= state.required_replicas(self._min_replicas)
        if not are_enough:
            return _Wait(asking, leader, may_go_on=False, must_save=False)
        may_go_on = not self._training.progress.of(leader.id).is_at_last_step
        # If most replicas still evaluate, they are about to come back together.
        must_save = bool(state.stop) and 2 * len(asking) >= len(state.running)
        return _Wait(asking, leader, may_go_on, must_save)

    def _delays_stop(self, replica: Replica, wait: _Wait, state: RunState, now: float) -> bool:
        """Returns whether a late replica holds up the checkpoint of a stop for longer than it may."""
        if replica.is_evaluating:
            return True
        if self._has_own_timeout or state.is_writing(replica):
            return False
        return now - self.activities[wait.leader.id].asked_at >= self._stop_wait

    def _check_late(self, replica: Replica, wait: _Wait, seconds: float, shared_seconds: float) -> None:
        """Reports or leaves out a replica that has stalled for `seconds`, of which its peers have shared a part."""
        progress = self._training.progress.of(replica.id)
        lag = seconds - shared_seconds
        limit = max(MIN_WAIT, FACTOR * self.activities[replica.id].step_seconds)
        keeps_join_timeout = self._has_own_timeout or progress.has_woken
        if lag >= limit and wait.may_go_on and not keeps_join_timeout:
            self._leave_out(replica, seconds)
        elif lag >= NOTICE * limit and replica.id not in self._training.progress.awaited:
            if len(wait.asking) > 1:
                subject = f"replicas {to_ranges(wait.asking)} wait"
            else:
                subject = f"replica {wait.leader.id} waits"
            note = notes.awaited(f"{subject} for replica {replica.id}", seconds, progress.position)
            self._supervisor.record(Kind.NOTE, replica.id, **note)

    def _end_hopeless_waits(self, asking: list[int], now: float) -> None:
        """Fails the replicas that ask for a quorum, although too few remain after the end of the training.

        core/run_end.py spares a replica with the final weights. But with uneven data, it may want another step.
        """
        state = self._supervisor.state
        members = sum(not state.replicas[number].has_left for number in state.running)
        if members >= state.required_replicas(self._min_replicas):
            return
        # An earlier wait says nothing, and the heartbeat that reports its end may not have arrived yet.
        self._too_few_since = min(self._too_few_since, now)
        for number in asking:
            replica = state.replicas[number]
            trains = _is_training(replica) and _is_in_ordinary_phase(replica)
            waited = now - max(self.activities[number].asked_at, self._too_few_since)
            if trains and waited >= self._finish_grace:
                minimum = state.describe_minimum(self._min_replicas)
                what = f"it wants another sync step, but its peers have finished and {minimum}"
                self._supervisor.record(Kind.RANK_FAILED, number, attempt=replica.attempt, rank=None, what=what)

    def _is_expected(self, replica: Replica, step: int) -> bool:
        """Returns whether the replica is due in the quorum of sync step `step`. One that is ahead has a newer state."""
        if not _is_training(replica) or is_finishing(replica, self._supervisor.state):
            return False
        return replica.sync_steps <= step and not self._training.progress.is_left_out(replica)

    def _leave_out(self, replica: Replica, seconds: float) -> None:
        position = self._training.progress.of(replica.id).position
        note = notes.left_out(f"the training goes on without replica {replica.id}", seconds, position)
        self._supervisor.record(Kind.NOTE, replica.id, **note)
