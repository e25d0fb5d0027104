"""Detects hung replicas from their progress and that of their peers.

A replica moves when it reports a new training step or a commit, but not a failed vote. It hangs if it has not moved for
longer than both `hang_after` and FACTOR times its median step time, and one of these holds:

- A peer kept moving throughout the second half of that time. If all replicas stall together, they may be waiting for
  data or a checkpoint, and a restart would lose their state. A peer that has only just resumed proves nothing. A
  replica that waits for a quorum is exempt, since its peers may be in a long sync interval.
- A peer is waiting for a quorum that this replica has not asked to join, or has stopped waiting for it
  (controller/detect/quorum_waits.py).
- It is the only replica still training, and GRACE_FACTOR times `hang_after` has passed.
- All replicas have stalled for that long. They are deadlocked, and the one that stalled first is restarted.

The first two do not count a pause that the torchft peers have shared (shared_pauses.py). Only the last applies to a
replica that keeps voting: failed_votes.py and controller/detect/links.py find the one at fault.

If a stop runs out of time while peers wait for a quorum, a much shorter time replaces `hang_after`, so that they save.

The last torchft replica with the newest state gets the outage timeout, up to GRACE_FACTOR times `hang_after`. It gets
the latter while its peers are still in their first start.

A program that reports neither steps nor commits is judged by its optimizer steps. It cannot announce an evaluation, so
it is restarted only if the user has set `hang_after`; controller/detect/alerts.py reports its stall in any case.
Without torchft, the same holds in a phase without steps, where no peer is kept waiting. A script that has finished its
training never hangs, and neither does a replica of a mesh outside of `as_rank`.

Ranks whose peers have succeeded may still export the model. Their work renews the timeout (agent/finishing.py).

A replica that has not started to train hangs only once no rank has worked for the startup timeout (startups.py). A
first attempt may be meant to wait, such as for its data. So it needs peers that train, or a timeout from the user.

A new controller resets each replica's timer and gets its step time from the agents.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping

from slurm_ft.core import holders
from slurm_ft.core.phases import AFTER_TRAINING, STEPLESS_PHASES
from slurm_ft.core.progress import ReplicaProgress, RunProgress
from slurm_ft.core.shared_pauses import SharedPauses
from slurm_ft.core.startups import StartupActivity
from slurm_ft.core.state import FINAL, RANKS_RUN, Replica, RunState, State
from slurm_ft.core.step_times import StepTimes
from slurm_ft.core.timeouts import GRACE_FACTOR, startup_limit
from slurm_ft.util.statistics import median

FACTOR = 20.0
"""A replica may stall for this many median step times, which is far more than healthy steps vary."""
LAST_CALL = 1 / 3
"""With this share of `save_within` left, a stop is out of time: it would have been extended at one half."""
FINISHING_HINT = f'; if the script has more to do after its training, call report_phase("{AFTER_TRAINING}") first'


def is_finishing(replica: Replica, state: RunState) -> bool:
    """Returns whether peers of the replica's ranks have succeeded, so that no more training steps can follow."""
    if replica.state not in RANKS_RUN:
        return False
    return bool(replica.done_ranks) or state.training_is_finished


def hang_timeout(times: StepTimes, peers: Iterable[StepTimes], hang_after: float) -> float:
    """Returns how many seconds a replica may stall. Uses the peers' step times if it has too few of its own."""
    usual = times.usual
    if not usual:
        usual = [seconds for peer in peers for seconds in peer.usual]
    if not usual:
        return GRACE_FACTOR * hang_after
    return max(hang_after, FACTOR * median(usual))


def hanging(
    step_times: Mapping[int, StepTimes],
    training: frozenset[int],
    stepless: frozenset[int],
    alone: bool,
    now: float,
    hang_after: float,
    waiting: frozenset[int] = frozenset(),
    awaited: Collection[int] = (),
) -> dict[int, float]:
    """Returns the hung replicas, each with the seconds since its last progress.

    `training` are the replicas that should make progress. Those in `stepless` are saving or evaluating, and get a
    longer timeout. Those in `waiting` have asked for a quorum, and those in `awaited` have kept one waiting. `alone`
    means that no other replica is training or will rejoin.
    """
    stalled = {replica: now - step_times[replica].moved_at for replica in training if replica in step_times}
    long_timeout = GRACE_FACTOR * hang_after
    hung = {}
    for replica, seconds in stalled.items():
        if seconds <= hang_after:  # no timeout is shorter
            continue
        limit = hang_timeout(step_times[replica], step_times.values(), hang_after)
        if replica in stepless:
            limit = max(limit, long_timeout)
        if seconds > limit:
            hung[replica] = seconds
    if alone:
        return {r: seconds for r, seconds in hung.items() if r in awaited or seconds > long_timeout}
    peers = [step_times[r] for r in stalled if r not in hung and r not in stepless]

    def is_at_fault(replica: int) -> bool:
        if replica in waiting:
            return False
        keeps_a_quorum_waiting = bool(waiting) or replica in awaited
        return keeps_a_quorum_waiting or any(peer.moves(now, hung[replica] / 2) for peer in peers)

    return {r: seconds for r, seconds in hung.items() if is_at_fault(r)}


def deadlocked(
    step_times: Mapping[int, StepTimes],
    training: frozenset[int],
    now: float,
    hang_after: float,
    waiting: frozenset[int] = frozenset(),
) -> dict[int, float]:
    """Returns the first replica to stall and its seconds without progress, if all have stalled for too long.

    Those in `waiting` come last.
    """
    stalled = {replica: now - step_times[replica].moved_at for replica in training if replica in step_times}
    for replica, seconds in stalled.items():
        timeout = hang_timeout(step_times[replica], step_times.values(), hang_after)
        if seconds <= max(GRACE_FACTOR * hang_after, timeout):
            return {}
    if not stalled:
        return {}
    first = max(stalled, key=lambda replica: (replica not in waiting, stalled[replica]))
    return {first: stalled[first]}


def stuck_at_start(
    started: Mapping[int, float], joined: Iterable[int], peers_train: bool, now: float, limit: float
) -> dict[int, float]:
    """Returns the replicas that hang during startup, each with the seconds since its ranks started.

    `started` has the start times of the replicas without progress. Those in `joined` have created their torchft Manager
    and are exempt, because they must wait for their peers' next sync step.
    """
    if not peers_train:
        return {}
    exempt = set(joined)
    return {replica: now - t for replica, t in started.items() if replica not in exempt and now - t > limit}


def _describe_hang(seconds: float, progress: ReplicaProgress) -> str:
    message = f"hang: no progress for {seconds:.0f} s"
    if progress.step is not None:
        return f"{message} at training step {progress.step}"
    if progress.optimizer_steps:
        return f"{message} after {max(progress.optimizer_steps.values())} optimizer steps"
    return message


class HangDetector:
    """Tracks the progress of all replicas. The arguments come from `Policy`; `now` is always monotonic time."""

    def __init__(
        self,
        hang_after: float,
        min_replicas: int,
        restarts_unreported: bool = False,
        startup_timeout: float = 0.0,
        outage_timeout: float = 0.0,
        save_within: float = 0.0,
    ) -> None:
        self._last_call = LAST_CALL * save_within
        self._outage_timeout = outage_timeout
        self._startup_timeout = startup_timeout
        self._restarts_unreported = restarts_unreported
        self._reporting: set[int] = set()
        self._evaluating: set[int] = set()
        self._waiting: frozenset[int] = frozenset()
        self._stepped_at: dict[int, float] = {}  # each replica's last optimizer step
        self._voted_at: dict[int, float] = {}  # and its last failed vote
        self._hang_after = hang_after
        self._min_replicas = min_replicas
        self._step_times: dict[int, StepTimes] = {}
        self._exited: dict[int, tuple[int, float]] = {}  # (ranks that exited with code 0, time of the last exit)
        self._waits: dict[int, dict[int, int]] = {}  # ranks waiting for a quorum, by replica and node
        self._waited_at: dict[int, float] = {}
        self._idle_until: dict[int, float] = {}  # on the event log's clock
        self.startups = StartupActivity()
        self.pauses = SharedPauses()
        self._enough = True  # enough replicas for a quorum are running or starting

    def started(self, replica: int) -> None:
        """Forgets the replica's previous attempt."""
        self._step_times.pop(replica, None)
        self._reporting.discard(replica)
        self._stepped_at.pop(replica, None)
        self._voted_at.pop(replica, None)
        self._exited.pop(replica, None)
        self._waits.pop(replica, None)
        self.startups.forget(replica)
        self.pauses.forget(replica)

    def moved(self, replica: int, now: float, steps: int = 1, step_seconds: float = 0.0) -> None:
        """Records that the replica reported a training step or a commit."""
        if replica not in self._reporting:
            self._reporting.add(replica)
            self._step_times.pop(replica, None)  # reports may be much rarer than optimizer steps
        self._advance(replica, now, steps, step_seconds)

    def vote_failed(self, replica: int, now: float) -> None:
        """Records a failed vote, which shows only that the replica is alive."""
        self._voted_at[replica] = now

    def held_back(self, now: float) -> None:
        """Restarts the timers of the replicas that vote in vain while a newer state is awaited, which has a timeout."""
        for replica in self._voted_at.keys() & self._step_times.keys():
            if self._is_voting(replica, now):
                self.excuse(replica, now)

    def optimizer_stepped(self, replica: int, now: float) -> None:
        self._stepped_at[replica] = now
        if self._restarts_unreported and replica not in self._reporting:
            self._advance(replica, now)

    def restore_step_time(self, replica: int, seconds: float) -> None:
        """Uses an agent's median time between progress reports if this controller has not measured any."""
        if not seconds or replica not in self._reporting:
            return
        times = self._step_times[replica]
        if not times.usual:
            times.steps.extend([seconds] * 3)  # outweighs the first, partial interval

    def _advance(self, replica: int, now: float, steps: int = 1, step_seconds: float = 0.0) -> None:
        if replica in self._step_times:
            self._step_times[replica].moved(now, steps, step_seconds)
        else:
            self._step_times[replica] = StepTimes(now)

    def waits(self, replica: int, index: int, ranks: int) -> None:
        """Records how many ranks on one node of the replica are waiting for a quorum."""
        self._waits.setdefault(replica, {})[index] = ranks

    def adopted(self, replica: int, now: float) -> None:
        """Starts the timer of a replica that was already training when this controller took over."""
        self._reporting.add(replica)
        self._step_times[replica] = StepTimes(now)

    def excuse(self, replica: int, now: float) -> None:
        """Restarts the timer of a replica that waits as it was told to. That is no evidence against its peers."""
        self._waited_at[replica] = now
        if times := self._step_times.get(replica):
            times.moved_at = now
            times.pauses.append((now, math.inf))

    def worked(self, replica: int, now: float) -> None:
        """Restarts the timers of a finishing replica."""
        self.excuse(replica, now)
        if replica in self._exited:
            known_exits, _ = self._exited[replica]
            self._exited[replica] = known_exits, now

    def came_back(self, replica: int, now: float) -> None:
        """Ends the stall of a replica whose ranks have all joined a quorum, before it can report a commit."""
        times = self._step_times.get(replica)
        if times and now - times.moved_at > self._hang_after:
            self.excuse(replica, now)

    def reset_timers(self, now: float) -> None:
        """Restarts all hang timers after a stall that the replicas did not cause."""
        for times in self._step_times.values():
            times.moved_at = now

    def find(self, state: RunState, progress: RunProgress, now: float, wall: float) -> Iterator[tuple[int, float, str]]:
        """Yields (replica, seconds without progress, message) for each hung replica.

        `now` is monotonic time, and `wall` is the time on the event log's clock.
        """
        if self._hang_after <= 0:
            return
        for replica in filter(progress.is_outside_training, state.replicas):
            self.excuse(replica.id, now)
            self._idle_until[replica.id] = wall
            state = state.with_replica(replica.to(State.DONE, wall))  # its peers are judged as if it had exited
        exempt = self._exempt(state)
        for number in exempt & self._step_times.keys():
            self._step_times[number].moved_at = now  # the timeout starts when the phase ends
        hung = self._find_stalled(state, progress, now) or self._find_blocking_stop(state, now, wall)
        for number, seconds in self._find_stuck_at_exit(state, now):
            if number not in hung and number not in exempt:
                message = f"hang: no progress for {seconds:.0f} s after some ranks exited with code 0"
                yield number, seconds, message + FINISHING_HINT
        for number, seconds in hung.items():
            message = _describe_hang(seconds, progress.of(number))
            if is_finishing(state.replicas[number], state):
                message += FINISHING_HINT
            yield number, seconds, message
        yield from self._find_stuck_at_start(state, progress, now, wall)

    def _find_stuck_at_start(
        self, state: RunState, progress: RunProgress, now: float, wall: float
    ) -> Iterator[tuple[int, float, str]]:
        """Like `find`, for the replicas that have not made progress yet."""
        if state.training_is_finished:
            return
        starting = [self._without_idle_time(r) for r in state.replicas if r.state is State.RUNNING]
        if not starting:
            return
        limit = self._startup_timeout or startup_limit(self._hang_after, state.longest_startup)
        members = progress.members
        peers_train = state.uses_torchft and any(r.state is State.TRAINING for r in state.replicas)
        joined = [r.id for r in starting if r.id in members and self._catches_up(r, now, wall)]
        late = stuck_at_start({r.id: r.since for r in starting}, joined, peers_train, wall, limit)
        for replica in starting:
            seconds = wall - replica.since
            if seconds <= limit:
                continue
            # A member of the quorum may idle while it waits for its peers. If they train, it is judged by them.
            has_waited = now - self._waited_at.get(replica.id, -math.inf) < limit
            may_idle = replica.id in members and (peers_train or has_waited)
            idle = None if may_idle else self.startups.idle_seconds(replica, starting)
            message = f"hang: training did not start within {seconds:.0f} s"
            if idle is None:
                if replica.id in late:
                    yield replica.id, seconds, message
            elif idle >= limit and (replica.id in late or self._must_start(replica)):
                yield replica.id, seconds, f"{message}, and no rank has computed, read or written for {idle:.0f} s"

    def _without_idle_time(self, replica: Replica) -> Replica:
        """Returns the replica as if it had started when it was last outside of the training, if that is later."""
        idle_until = self._idle_until.get(replica.id, -math.inf)
        return replica.to(replica.state, max(replica.since, idle_until))

    def _must_start(self, replica: Replica) -> bool:
        """Returns whether idling is a hang although no peer is kept waiting."""
        may_wait = not {AFTER_TRAINING, *STEPLESS_PHASES}.isdisjoint(replica.phases.values())
        if may_wait:
            return False
        return replica.attempt > 1 or self._startup_timeout > 0

    def _exempt(self, state: RunState) -> set[int]:
        """Returns the replicas whose current phase may take any time."""
        stepless_is_timed = state.uses_torchft or self._restarts_unreported
        phases = {AFTER_TRAINING}
        if not stepless_is_timed:
            phases |= STEPLESS_PHASES
        return {r.id for r in state.replicas if not phases.isdisjoint(r.phases.values())}

    def _catches_up(self, replica: Replica, now: float, wall: float) -> bool:
        """Returns whether a replica without a commit may still be compiling, or is waiting for its peers."""
        if self.all_ranks_wait(replica) or self._is_voting(replica.id, now):
            self._waited_at[replica.id] = now
        active_at = self._waited_at.get(replica.id, -math.inf)
        if times := self._step_times.get(replica.id):
            active_at = max(active_at, times.moved_at)
        return min(wall - replica.since, now - active_at) <= GRACE_FACTOR * self._hang_after

    def _find_stalled(self, state: RunState, progress: RunProgress, now: float) -> dict[int, float]:
        """Returns the replicas that hang during training, each with the seconds since its last progress."""
        if all(now - times.moved_at <= self._hang_after for times in self._step_times.values()):
            self._quorum_possible(state, now)
            self._waiting = frozenset()
            return {}  # fast path

        self._track_evaluations(state, now)
        self._track_waits(state, now)
        training = frozenset(r.id for r in state.replicas if r.state is State.TRAINING)
        hung = self._find_at_fault(training, state, progress, now)
        if not hung and self._quorum_possible(state, now):
            hung = deadlocked(self._step_times, training, now, self._hang_after, self._waiting)
            if hung and not state.training_is_finished:
                self.reset_timers(now)  # the others may only have been waiting for this replica
        hung = {r: seconds for r, seconds in hung.items() if not self._optimizer_runs(r, now)}
        if hung:
            for number in self._waiting - hung.keys():  # they have stalled for just as long, and need a moment to go on
                self.excuse(number, now)
        return hung

    def _track_evaluations(self, state: RunState, now: float) -> None:
        """Restarts the timers of replicas whose evaluation has ended. It must not count against the shorter timeout."""
        evaluating = {r.id for r in state.replicas if r.is_evaluating}
        for number in self._evaluating - evaluating:
            self.excuse(number, now)
        self._evaluating = evaluating

    def _track_waits(self, state: RunState, now: float) -> None:
        """Notes which replicas wait for a quorum. A wait that has ended was no fault of the replica's own."""
        waiting = frozenset(r.id for r in state.replicas if self.all_ranks_wait(r))
        for number in self._waiting - waiting:
            self.came_back(number, now)
        self._waiting = waiting

    def _find_at_fault(
        self, training: frozenset[int], state: RunState, progress: RunProgress, now: float
    ) -> dict[int, float]:
        """Returns the stalled replicas that are at fault themselves, and that nothing speaks for sparing."""
        # Once a peer has finished, the rest may be writing the last checkpoint.
        alone = state.training_is_finished or sum(r.state not in FINAL for r in state.replicas) == 1
        stepless = self._stepless(state)
        awaited = self._awaited(state, progress, alone)
        hung = hanging(self._step_times, training, stepless, alone, now, self._hang_after, self._waiting, awaited)
        hung = self._without_shared(hung, state)
        hung = {r: seconds for r, seconds in hung.items() if not self._is_voting(r, now)}
        if hung and not alone:
            hung = self._without_last_holder(hung, state)
        return hung

    def _stepless(self, state: RunState) -> frozenset[int]:
        """Returns the replicas that are not expected to take training steps now."""
        in_phase = {r.id for r in state.replicas if not STEPLESS_PHASES.isdisjoint(r.phases.values())}
        writing = {r.id for r in state.replicas if state.is_writing(r)}
        return frozenset(in_phase | writing | self._exempt(state))

    def _awaited(self, state: RunState, progress: RunProgress, alone: bool) -> set[int]:
        """Returns the replicas that keep a quorum or the end of the job waiting."""
        # That the peers have finished early must not prolong a hang, and with it the job.
        awaited = {r.id for r in state.replicas if progress.is_left_behind(r, state)} - self._waiting
        has_result = state.training_is_finished and bool(state.writes.final_writer)
        may_have_to_write_result = alone and not has_result
        if not may_have_to_write_result:
            awaited |= progress.awaited.keys()
        return awaited

    def _without_shared(self, hung: dict[int, float], state: RunState) -> dict[int, float]:
        """Spares the replicas that are within their timeout, not counting a pause that their peers have shared."""
        shared = self.pauses.shared({number: self._step_times[number].moved_at for number in hung}, state)

        def is_hung(number: int) -> bool:
            times = self._step_times[number]
            usual_step = median(times.usual) if times.usual else 0.0
            pause = max(0.0, shared[number] - usual_step)
            return hung[number] - pause > hang_timeout(times, self._step_times.values(), self._hang_after)

        return {number: seconds for number, seconds in hung.items() if is_hung(number)}

    def _find_blocking_stop(self, state: RunState, now: float, wall: float) -> dict[int, float]:
        """Returns the stalled replicas without which their peers get no quorum for the checkpoint of a stop."""
        save = state.save
        if not state.stop or save is None:
            return {}
        has_time = save.due - wall >= self._last_call
        if save.answers or has_time:
            return {}
        if any(write.data.get("id") == save.id for write in state.writes.active(state.running)):
            return {}  # the checkpoint needs no further quorum
        training = [r for r in state.replicas if r.state is State.TRAINING]
        waiting = frozenset(r.id for r in training if self.all_ranks_wait(r))
        # However many they are: the Lighthouse also needs a majority, and may wait for minutes for a late replica.
        if not waiting:
            return {}
        suspects = frozenset(r.id for r in training if not state.is_saving(r))
        hung = hanging(self._step_times, suspects, frozenset(), False, now, self._last_call, waiting)
        newest = max(state.replicas[number].sync_steps for number in waiting)
        return {number: seconds for number, seconds in hung.items() if state.replicas[number].sync_steps <= newest}

    def _without_last_holder(self, hung: dict[int, float], state: RunState) -> dict[int, float]:
        """Spares the replica whose restart would lose the newest state, until the outage timeout."""
        newest = max(hung, key=lambda number: (state.replicas[number].sync_steps, -hung[number]))
        holder = state.replicas[newest]
        is_needed = holder.sync_steps > 0 and holders.is_needed_as_donor(holder, state, leaving=hung)
        # Peers that are only starting could not share its pause, and it would have been spared without them.
        peers = [replica for replica in state.replicas if replica.id != newest]
        is_first = all(peer.attempt <= 1 and peer.committed is None for peer in peers)
        lone_limit = GRACE_FACTOR * self._hang_after
        limit = lone_limit if is_first else min(self._outage_timeout, lone_limit)
        if is_needed and hung[newest] < limit:
            return {number: seconds for number, seconds in hung.items() if number != newest}
        return hung

    def _optimizer_runs(self, replica: int, now: float) -> bool:
        return now - self._stepped_at.get(replica, -math.inf) <= self._hang_after

    def _is_voting(self, replica: int, now: float) -> bool:
        return now - self._voted_at.get(replica, -math.inf) <= self._hang_after

    def all_ranks_wait(self, replica: Replica) -> bool:
        """Returns whether all ranks of the replica wait for a quorum. If only some do, another rank may be hung."""
        return replica.state in RANKS_RUN and sum(self._waits.get(replica.id, {}).values()) >= replica.ranks

    def _quorum_possible(self, state: RunState, now: float) -> bool:
        """Returns whether enough replicas remain for a quorum. Resets the hang timers when that becomes true again."""
        before = self._enough
        self._enough = state.active_count >= state.required_replicas(self._min_replicas)
        if self._enough and not before:
            self.reset_timers(now)
        return self._enough

    def _find_stuck_at_exit(self, state: RunState, now: float) -> Iterator[tuple[int, float]]:
        """Yields (replica, seconds) if some ranks exited with code 0 and the others have made no progress since.

        Those may be writing the last checkpoint, so they get the longer timeout.
        """
        for replica in state.replicas:
            if not replica.done_ranks or replica.state not in RANKS_RUN:
                continue
            times = self._step_times.get(replica.id)
            reports_no_progress = times is None and replica.id in self._stepped_at
            if reports_no_progress or self._optimizer_runs(replica.id, now):
                continue
            since = self._last_exit(replica, now)
            if times is not None:
                since = max(since, times.moved_at)
            if now - since > GRACE_FACTOR * self._hang_after:
                yield replica.id, now - since

    def _last_exit(self, replica: Replica, now: float) -> float:
        """Returns when the number of the replica's ranks that have exited with code 0 was last seen to change."""
        known_exits, since = self._exited.get(replica.id, (0, now))
        if known_exits == len(replica.done_ranks):
            return since
        self._exited[replica.id] = len(replica.done_ranks), now
        return now
