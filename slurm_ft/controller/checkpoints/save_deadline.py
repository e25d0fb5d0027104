"""Extends the time for a requested checkpoint while the ranks make progress, as far as the job's time limit allows.

save_budget.py knows that limit, and how much of the time the keepers need. If the ranks have not saved when only that
much is left, the keepers begin with the last snapshot.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from slurm_ft.controller.checkpoints.save_budget import MIN_STORE_SECONDS, SaveBudget
from slurm_ft.controller.stopping import Stopper
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core.events import Kind
from slurm_ft.core.saves import NO_SNAPSHOT_IN_TIME, PendingSave, outcome
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import Replica, RunState
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.launch.clusters import backend_of
from slurm_ft.slurm.views import Preemption

KILL_WAIT = 30.0
"""Slurm's default for the seconds between SIGTERM and SIGKILL."""


@dataclass(frozen=True)
class _StopTimes:
    """The deadlines of a stop at one moment, as Unix times. One that does not apply is infinite.

    Attributes:
        limit: When the run must stop saving in order to requeue itself, if the head knows that.
    """

    spec: RunSpec
    state: RunState
    limit: float | None
    preemption: Preemption | None

    @property
    def is_urgent(self) -> bool:
        """Whether the run is stopping, and a time limit or a preemption will end its job."""
        has_deadline = self.preemption is not None or self.limit is not None
        return bool(self.state.stop) and has_deadline

    @property
    def requeue_by(self) -> float:
        """After this, the job may no longer be able to requeue itself.

        Slurm itself requeues a preempted job that takes too long.
        """
        must_requeue = self.state.stop_code == EXIT_TRY_AGAIN and self.preemption is None
        return self._limit_with_grace if must_requeue else math.inf

    @property
    def latest_extension(self) -> float:
        """No request may be extended beyond this."""
        if self.preemption is not None:
            return self.preemption.grace_ends or math.inf
        if self.limit is not None:
            return self.limit
        # After a warning of a time limit that the head does not know, more time could cost the run its requeue.
        is_signaled = self.state.stop_code == EXIT_TRY_AGAIN and not self.state.giving_up
        if is_signaled and backend_of(self.spec.cluster).has_time_limit:
            return -math.inf
        return math.inf

    def store_by(self, urgent_since: float | None) -> float:
        """Returns when the state must be in storage, given when the stop was first seen to be urgent."""
        if urgent_since is None or not self.is_urgent:
            return math.inf
        if self.preemption is None:
            return self._limit_with_grace
        grace_ends = self.preemption.grace_ends
        if grace_ends and grace_ends > urgent_since:
            return min(self._limit_with_grace, grace_ends)
        return min(self._limit_with_grace, urgent_since + KILL_WAIT)

    @property
    def _limit_with_grace(self) -> float:
        return math.inf if self.limit is None else self.limit + self.spec.policy.stop_grace


@dataclass
class SaveDeadline:
    """Extends or ends the open checkpoint request."""

    spec: RunSpec
    budget: SaveBudget
    stopper: Stopper
    training: TrainingTracker
    clock: Callable[[], float]
    on_time_is_short: Callable[[], None]
    """Called repeatedly once the keepers have to begin."""
    _urgent_since: float | None = None
    """When the run was first seen to stop with a time limit or a preemption ahead."""

    @property
    def _state(self) -> RunState:
        return self.stopper.supervisor.state

    @property
    def _times(self) -> _StopTimes:
        return _StopTimes(self.spec, self._state, self.budget.limit or None, self.stopper.preemption)

    def endangers_requeue(self) -> bool:
        """Returns whether it is so late that the job may no longer be able to requeue itself.

        Until then, a just-in-time checkpoint may use the ranks' grace period.
        """
        return self.clock() > self._times.requeue_by

    def check_if_overdue(self) -> None:
        """Makes up for checks that were missed in a failover or a pause, before a decision ends the request."""
        save = self._state.save
        if save is not None and save.due < self.clock() + 1.0:
            self.check()

    def check(self) -> None:
        """Ends, shortens or extends the open request, as the remaining time and the ranks' progress require.

        A step may record events that end the request, so each one reads the state anew.
        """
        now = self.clock()
        self._protect_requeue()
        self._notice_urgency(now)
        self._leave_time_for_keepers(now)
        self._end_vain_wait()
        if self._must_save_just_in_time(now):
            self._cut_short(now)
        elif self.spec.policy.extends_saves and not self.stopper.hurried:
            self._extend(now)

    def _protect_requeue(self) -> None:
        if self.endangers_requeue() and any(replica.jit.writing for replica in self._state.replicas):
            self.stopper.cancel("the time limit leaves no time for the just-in-time checkpoint")

    def _notice_urgency(self, now: float) -> None:
        if self._urgent_since is None and self._times.is_urgent:
            self._urgent_since = now

    def _leave_time_for_keepers(self, now: float) -> None:
        """Has the keepers begin to write when the time of a stop runs short.

        Also ends the wait for a snapshot, but not before half of the time is over. A checkpoint may take all of it.
        """
        supervisor = self.stopper.supervisor
        state = supervisor.state
        end = self._times.store_by(self._urgent_since)
        if now < end - max(MIN_STORE_SECONDS, self.budget.store_seconds()):
            return
        self.on_time_is_short()
        began = self._urgent_since or now
        half_time = (began + end) / 2
        if state.save is None or now < half_time:
            return
        for number in state.awaited_snapshots:
            request = {"id": state.save.id, "attempt": state.replicas[number].attempt}
            supervisor.record(Kind.SAVE_PAUSED, number, **request, step=None, error=NO_SNAPSHOT_IN_TIME)

    def _end_vain_wait(self) -> None:
        save = self._state.save
        if save and self._waits_in_vain(save):
            self.stopper.supervisor.record(Kind.SAVE_ENDED, id=save.id, **outcome(save, collective=True).data)

    def _waits_in_vain(self, save: PendingSave) -> bool:
        """Returns whether a stop or a leave has its checkpoint, and lacks only the answers of left-out replicas."""
        state = self._state
        is_urgent = bool(state.stop) or any(job.departure for job in state.joined_jobs)
        if not is_urgent or state.awaited_snapshots or not self.budget.estimate.is_whole(save.id):
            return False
        awaited = [replica for replica in state.replicas if save.awaits(replica.id) or state.is_writing(replica)]
        if not awaited or not outcome(save, collective=True).complete:
            return False
        return all(self._is_left_out(replica, save) for replica in awaited)

    def _is_left_out(self, replica: Replica, save: PendingSave) -> bool:
        """Returns whether the peers train without the replica. A short join timeout does that without any note."""
        state = self._state
        is_behind = any(peer.sync_steps > replica.sync_steps for peer in state.replicas)
        has_had_time_to_report = self.clock() - save.answered_at > self.spec.policy.agent_timeout
        is_stalled = is_behind and has_had_time_to_report and not state.is_writing(replica)
        return is_stalled or self.training.progress.is_left_out(replica)

    def _must_save_just_in_time(self, now: float) -> bool:
        """Returns whether the request must end now, so that the keepers can store a large replicated state in time.

        They get that state only once the request has ended. All nodes then write it together.
        """
        seconds = self.budget.store_seconds()
        is_late = now >= self._times.store_by(self._urgent_since) - seconds - MIN_STORE_SECONDS
        return seconds > MIN_STORE_SECONDS and is_late and self.budget.can_save_just_in_time()

    def _cut_short(self, now: float) -> None:
        save = self._state.save
        if save and save.due > now + 1.0:
            self.stopper.supervisor.record(Kind.SAVE_EXTENDED, id=save.id, within=0.0)

    def _extend(self, now: float) -> None:
        """Extends the open request once half of its time is over, so that it also outlasts a controller restart."""
        self.budget.estimate.sample(self.training.progress.replicas.items(), now)
        save = self._state.save
        if save is None or save.due - now > self.spec.policy.save_within / 2:
            return
        due = min(self.budget.estimate.deadline(self._state, now), self._times.latest_extension)
        if due > max(now, save.due) + 1.0:
            self.stopper.supervisor.record(Kind.SAVE_EXTENDED, id=save.id, within=round(due - now, 1))
