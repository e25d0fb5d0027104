"""Extends the time for a requested checkpoint while the ranks make progress, as far as the job's time limit allows.

The controller and its head exchange two numbers through the run folder. `save_seconds` is how long a checkpoint takes,
by which the head advances its time limit warning. `save_deadline` is the Unix time at which the run must stop saving in
order to requeue itself. After a preemption, the end of the grace time takes its place.

The keepers need time as well, to store a state whose size rank 0 has written to `state_bytes`. If the ranks have not
saved by then, they begin with the last snapshot. `titan` writes `sharded_save_bytes` instead, which reserves no time
for the keepers.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from slurm_ft.controller.stopping import Stopper
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core.events import Kind
from slurm_ft.core.phases import AFTER_TRAINING
from slurm_ft.core.save_time import SaveTime
from slurm_ft.core.saves import NO_SNAPSHOT_IN_TIME, PendingSave, outcome
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import Replica, RunState
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.launch.clusters import backend_of
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_number
from slurm_ft.util.io_thread import IOThread

EXCHANGE_INTERVAL = 5.0
TOLERANCE = 0.1
"""The relative change of the estimate that is passed on to the head."""
KILL_WAIT = 30.0
"""Slurm's default for the seconds between SIGTERM and SIGKILL."""
MIN_STORE_SECONDS = 15.0
"""The least time to leave for storing a snapshot and ending the run."""
WRITE_RATE = 200e6
"""A cautious guess of the bytes per second that one node writes to shared storage."""
ETA_MARGIN = 1.25
"""A training counts as finishing within its job if it would at this multiple of its step time."""


@dataclass
class SaveDeadline:
    """Extends or ends the open checkpoint request. `limit` is the head's deadline as a Unix time, if it is known."""

    spec: RunSpec
    estimate: SaveTime
    stopper: Stopper
    training: TrainingTracker
    clock: Callable[[], float]
    takes_requests: Callable[[], bool]
    """Returns whether the program writes a checkpoint when the run stops."""
    can_save_just_in_time: Callable[[], bool]
    """Returns whether the ranks can hand their state to the keepers at any moment, as under DDP."""
    on_time_is_short: Callable[[], None]
    """Called repeatedly once the keepers have to begin."""
    limit: float | None = None
    state_bytes: float = 0.0
    sharded_save_bytes: float = 0.0
    """The size of a checkpoint of which each node of one replica writes its share."""
    _urgent_since: float | None = None

    @property
    def _state(self) -> RunState:
        return self.stopper.supervisor.state

    def store_seconds(self) -> float:
        """Returns how long the keepers may need to store the state. Each node writes its share."""
        return self.state_bytes / self.spec.replica.hosts / WRITE_RATE

    def needed_seconds(self) -> float:
        """Returns how long before the time limit the run must begin to stop."""
        return self.estimate.seconds + self._first_write_seconds() + self.store_seconds()

    def _guessed_write_seconds(self) -> float:
        """Unless a checkpoint is known to be sharded, assumes the slowest kind: one that rank 0 writes alone."""
        return max(self.state_bytes, self.sharded_save_bytes / self.spec.replica.hosts) / WRITE_RATE

    def _first_write_seconds(self) -> float:
        """Until a checkpoint has been timed, guesses its duration.

        That can be an hour, so it applies only if the newest steps depend on that checkpoint.
        """
        is_untimed = self.takes_requests() and not self.estimate.write_seconds
        if not is_untimed:
            return 0.0
        seconds = self._guessed_write_seconds()
        if self._finishes_in_this_job(seconds) or self.can_save_just_in_time():
            return 0.0
        return seconds

    def _finishes_in_this_job(self, write_seconds: float) -> bool:
        """Returns whether the training has finished, or will have finished and saved before the time limit."""
        remaining = self.estimate.remaining_seconds
        phases = {phase for replica in self._state.replicas for phase in replica.phases.values()}
        if not remaining or phases == {AFTER_TRAINING}:
            return True
        if not self.limit:
            return False
        return self.clock() + ETA_MARGIN * remaining + write_seconds < self.limit

    def endangers_requeue(self) -> bool:
        """Returns whether it is so late that the job may no longer be able to requeue itself.

        Until then, a just-in-time checkpoint may use the ranks' grace period. Slurm itself requeues a preempted job
        that takes too long.
        """
        must_requeue = self._state.stop_code == EXIT_TRY_AGAIN and self.stopper.preemption is None
        if not must_requeue or not self.limit:
            return False
        return self.clock() > self.limit + self.spec.policy.stop_grace

    def check(self) -> None:
        """Ends, shortens or extends the open request, as the remaining time and the ranks' progress require."""
        now = self.clock()
        if self.endangers_requeue() and any(replica.jit.writing for replica in self._state.replicas):
            self.stopper.cancel("the time limit leaves no time for the just-in-time checkpoint")
        self._leave_time_for_keepers(now)
        save = self._state.save
        if save and self._waits_in_vain(save):
            self.stopper.supervisor.record(Kind.SAVE_ENDED, id=save.id, **outcome(save, collective=True).data)
        if self._must_save_just_in_time(now):
            self._cut_short(now)
        elif self.spec.policy.extends_saves and not self.stopper.hurried:
            self._extend(now)

    def _cut_short(self, now: float) -> None:
        save = self._state.save
        if save and save.due > now + 1.0:
            self.stopper.supervisor.record(Kind.SAVE_EXTENDED, id=save.id, within=0.0)

    def _extend(self, now: float) -> None:
        """Extends the open request once half of its time is over, so that it also outlasts a controller restart."""
        self.estimate.sample(self.training.progress.replicas.items(), now)
        save = self._state.save
        if save is None or save.due - now > self.spec.policy.save_within / 2:
            return
        due = min(self.estimate.deadline(self._state, now), self._latest_extension())
        if due > max(now, save.due) + 1.0:
            self.stopper.supervisor.record(Kind.SAVE_EXTENDED, id=save.id, within=round(due - now, 1))

    def _latest_extension(self) -> float:
        """Returns the Unix time beyond which no request may be extended."""
        preemption = self.stopper.preemption
        if preemption is not None:
            return preemption.grace_ends or math.inf
        if self.limit:
            return self.limit
        # After a warning of a time limit that the head does not know, more time could cost the run its requeue.
        is_signaled = self._state.stop_code == EXIT_TRY_AGAIN and not self._state.giving_up
        if is_signaled and backend_of(self.spec.cluster).has_time_limit:
            return 0.0
        return math.inf

    def check_if_overdue(self) -> None:
        """Makes up for checks that were missed in a failover or a pause, before a decision ends the request."""
        save = self._state.save
        if save is not None and save.due < self.clock() + 1.0:
            self.check()

    def _waits_in_vain(self, save: PendingSave) -> bool:
        """Returns whether a stop has its checkpoint, and lacks only the answers of replicas that were left out."""
        state = self._state
        if not state.stop or state.awaited_snapshots or not self.estimate.is_whole(save.id):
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

    def _end_of_stop(self, now: float) -> float:
        """Returns when the state must be in storage, or infinity if the run is not stopping or has no limit."""
        preemption = self.stopper.preemption
        has_deadline = preemption is not None or bool(self.limit)
        if not self._state.stop or not has_deadline:
            return math.inf
        if not self._urgent_since:
            self._urgent_since = now
        end = self.limit + self.spec.policy.stop_grace if self.limit else math.inf
        if preemption is None:
            return end
        if preemption.grace_ends and preemption.grace_ends > self._urgent_since:
            return min(end, preemption.grace_ends)
        return min(end, self._urgent_since + KILL_WAIT)

    def _must_save_just_in_time(self, now: float) -> bool:
        """Returns whether the request must end now, so that the keepers can store a large replicated state in time.

        They get that state only once the request has ended. All nodes then write it together.
        """
        seconds = self.store_seconds()
        is_late = now >= self._end_of_stop(now) - seconds - MIN_STORE_SECONDS
        return seconds > MIN_STORE_SECONDS and is_late and self.can_save_just_in_time()

    def _leave_time_for_keepers(self, now: float) -> None:
        """Has the keepers begin to write when the time of a stop runs short.

        Also ends the wait for a snapshot, but not before half of the time is over. A checkpoint may take all of it.
        """
        supervisor = self.stopper.supervisor
        state = supervisor.state
        end = self._end_of_stop(now)
        if now < end - max(MIN_STORE_SECONDS, self.store_seconds()):
            return
        self.on_time_is_short()
        began = self._urgent_since or now
        half_time = (began + end) / 2
        if state.save is None or now < half_time:
            return
        for number in state.awaited_snapshots:
            request = {"id": state.save.id, "attempt": state.replicas[number].attempt}
            supervisor.record(Kind.SAVE_PAUSED, number, **request, step=None, error=NO_SNAPSHOT_IN_TIME)

    async def exchange(self, paths: RunPaths, files: IOThread) -> None:
        """Publishes the estimate, and reads the head's deadline when that matters."""
        published = 0.0
        size_files = paths.state_bytes, paths.sharded_save_bytes
        while backend_of(self.spec.cluster).has_time_limit:
            with contextlib.suppress(OSError):
                state_bytes, save_bytes = await files.do(lambda: [read_number(file) for file in size_files])
                self.state_bytes = state_bytes or self.state_bytes
                self.sharded_save_bytes = save_bytes or self.sharded_save_bytes
                seconds = self.needed_seconds() if self.spec.policy.extends_saves else 0.0
                if not math.isclose(seconds, published, rel_tol=TOLERANCE):
                    await files.do(partial(linked_files.write, paths.save_seconds, str(seconds)))
                    published = seconds
            is_large = self._guessed_write_seconds() > MIN_STORE_SECONDS
            if is_large or self._state.save or self._state.stop:
                await self.read_limit(paths, files)
            await asyncio.sleep(EXCHANGE_INTERVAL)

    async def read_limit(self, paths: RunPaths, files: IOThread) -> None:
        """Reads the head's deadline. If the file has none, the last known deadline stays."""
        limit = await files.do(partial(read_number, paths.save_deadline))
        if limit:
            self.limit = limit
