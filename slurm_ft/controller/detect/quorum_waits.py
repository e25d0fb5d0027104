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
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from slurm_ft.controller.detect.alerts import StallTimer
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core import notes, phases, vote_errors
from slurm_ft.core.events import Kind
from slurm_ft.core.hangs import FACTOR, HangDetector, is_finishing
from slurm_ft.core.holders import may_finish_alone
from slurm_ft.core.ranges import to_ranges
from slurm_ft.core.spec import Lighthouse, Policy
from slurm_ft.core.state import Replica
from slurm_ft.core.step_times import WINDOW
from slurm_ft.wire.protocol import Confirm, Heartbeat, SyncFailed

MIN_WAIT = 60.0
"""A replica is left out after this many seconds, or FACTOR step times if that is longer."""
NOTICE = 0.25
"""The share of that time after which the log says who waits for whom."""
SKEW = 3.0
"""Seconds by which replicas that have waited together may differ in asking for their next quorum."""
ORDINARY_PHASES = frozenset({phases.TRAIN, "imported", "joined", *phases.RESUMED})
"""Any other phase announces a pause."""


@dataclass
class _Activity:
    """What the heartbeats have shown of an attempt. `asked_at` is infinite unless all its ranks ask for a quorum."""

    timer: StallTimer
    heartbeats: dict[int, Heartbeat] = field(default_factory=dict)  # the latest of each node
    excused_at: float = -math.inf
    asked_at: float = math.inf

    @property
    def stalled_since(self) -> float:
        return max(self.timer.step_times.moved_at, self.excused_at)

    @property
    def limit(self) -> float:
        """The seconds for which it may hold its peers up. That is infinite until its step time is known."""
        step_seconds = min(heartbeat.get("report_seconds") or math.inf for heartbeat in self.heartbeats.values())
        gaps = self.timer.step_times.steps
        # Optimizer steps may be more frequent than reports.
        longest_gap = max(gaps) if len(gaps) == WINDOW else math.inf
        return max(MIN_WAIT, FACTOR * min(step_seconds, longest_gap))

    def longest_pause(self, since: float) -> float:
        """Returns for how long a replica that asks for a quorum has stood still itself after `since`."""
        times = self.timer.step_times
        pauses = (*times.pauses, (self.asked_at, self.asked_at - times.moved_at))
        return max(0.0, *(min(seconds, ended - since) for ended, seconds in pauses))


class QuorumWaits:
    """Arguments named `now` are from time.monotonic()."""

    def __init__(self, policy: Policy, supervisor: Supervisor, training: TrainingTracker, hangs: HangDetector) -> None:
        self._supervisor = supervisor
        self._training = training
        self._hangs = hangs
        self._has_own_timeout = not policy.hang_after or policy.lighthouse.join_timeout_ms > Lighthouse.join_timeout_ms
        self._min_replicas = policy.min_replicas
        self._timed_out_at = -math.inf  # the last collective between replicas
        self.activities: dict[int, _Activity] = {}

    def on_heartbeat(self, replica: Replica, index: int, heartbeat: Heartbeat, now: float) -> None:
        """Takes a heartbeat of the replica's current attempt."""
        state = self._supervisor.state
        progress = self._training.progress.of(replica.id)
        count = progress.position + progress.optimizer_moves
        activity = self.activities.setdefault(replica.id, _Activity(StallTimer(count, now)))
        activity.timer.advance(count, now)
        activity.heartbeats[index] = heartbeat
        all_ask = sum(each.get("asks", 0) for each in activity.heartbeats.values()) >= replica.ranks
        activity.asked_at = min(activity.asked_at, now) if all_ask else math.inf
        for description in heartbeat.get("protection", []):  # a script's Manager may need more than the run
            self._min_replicas = max(self._min_replicas, description.get("min_replicas", 1))

        is_announced = state.is_writing(replica) or not ORDINARY_PHASES.issuperset(replica.phases.values())
        waits_itself = self._hangs.all_ranks_wait(replica)
        if is_announced or waits_itself or not replica.is_donor:
            activity.excused_at = now
        note = self._training.progress.awaited.get(replica.id)
        if note and replica.is_donor and (waits_itself or progress.position > notes.position_of(note)):
            self._on_woken(replica)

    def _on_woken(self, replica: Replica) -> None:
        text = f"replica {replica.id} makes progress again"
        if self._training.progress.is_left_out(replica):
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
        if not (state.training_is_finished or have_all_left):
            return ", and heals from its peers"
        if may_finish_alone(replica, state) and not state.writes.final_ids:
            return " after its peers have finished; warning: if it trains on alone, its result lacks their last steps"
        return " after its peers have finished"

    def on_sync_failed(self, report: SyncFailed, now: float) -> None:
        if vote_errors.TIMEOUT.search(report["error"]):
            self._timed_out_at = now

    def on_quorum(self, request: Confirm, now: float) -> None:
        """Takes a quorum that lacks a replica. The join timeout may have ended the wait first."""
        for number in self._training.progress.awaited.keys() & self.activities.keys():
            replica = self._supervisor.state.replicas[number]
            is_absent = self._training.progress.of(number).member not in request["members"]
            if is_absent and self._is_expected(replica, request["step"]):
                self._leave_out(replica, now - self.activities[number].stalled_since)

    def check(self, now: float) -> None:
        if all(now - activity.asked_at < SKEW for activity in self.activities.values()):
            return
        self._supervisor.flush_all_commits()
        state = self._supervisor.state
        progress = self._training.progress
        asking = sorted(n for n in state.running.keys() & self.activities.keys() if self.activities[n].asked_at <= now)
        donors = (state.replicas[number] for number in asking if state.replicas[number].is_donor)
        peer = max(donors, key=lambda donor: donor.sync_steps, default=None)
        if peer is None or now - self.activities[peer.id].asked_at < SKEW:
            return
        may_go_on = len(asking) >= self._min_replicas and not progress.of(peer.id).is_at_last_step
        for number, activity in self.activities.items():
            replica = state.replicas[number]
            since = activity.stalled_since
            # A pause that the peer has shared does not count, unless it was spent waiting in a collective.
            shared = 0.0 if self._timed_out_at > since else self.activities[peer.id].longest_pause(since)
            lag = now - since - shared
            if lag < NOTICE * activity.limit or not self._is_expected(replica, peer.sync_steps):
                continue
            keeps_join_timeout = self._has_own_timeout or progress.of(number).has_woken
            if lag >= activity.limit and may_go_on and not keeps_join_timeout:
                self._leave_out(replica, now - since, is_early=True)
            elif number not in progress.awaited:
                subject = f"replicas {to_ranges(asking)} wait" if len(asking) > 1 else f"replica {peer.id} waits"
                note = notes.awaited(f"{subject} for replica {number}", now - since, progress.of(number).position)
                self._supervisor.record(Kind.NOTE, number, **note)

    def _is_expected(self, replica: Replica, step: int) -> bool:
        """Returns whether the replica is due in the quorum of sync step `step`. One that is ahead has a newer state."""
        trains = replica.is_donor and not replica.has_left and not is_finishing(replica, self._supervisor.state)
        return trains and replica.sync_steps <= step and not self._training.progress.is_left_out(replica)

    def _leave_out(self, replica: Replica, seconds: float, is_early: bool = False) -> None:
        position = self._training.progress.of(replica.id).position
        note = notes.left_out(f"the training goes on without replica {replica.id}", seconds, position, is_early)
        self._supervisor.record(Kind.NOTE, replica.id, **note)
