"""Detects hung replicas from their progress and that of their peers.

A replica can hang during its training (training_hangs.py), while its peers need it to save for a stop, before its first
progress, or after some of its ranks have exited.

A program that reports neither steps nor commits is judged by its optimizer steps. It cannot announce an evaluation, so
it is restarted only if the user has set `hang_after`; controller/detect/alerts.py reports its stall in any case.
Without torchft, the same holds in a phase without steps, where no peer is kept waiting. A script that has finished its
training never hangs, and neither does a replica of a mesh outside of `as_rank`.

Ranks whose peers have succeeded may still export the model. Their work renews the timeout (agent/work_watch.py).

A replica that has not started to train hangs only once no rank has worked for the startup timeout, as its agents
measure (agent/work_watch.py), because the others may be waiting for that rank. That includes the ranks of other
replicas that are starting, which may hold a build lock. A first attempt may be meant to wait, such as for its data. So
it needs peers that train, or a timeout from the user.

If a stop runs out of time while peers wait for a quorum, a much shorter time replaces `hang_after`, so that they save.

A new controller resets each replica's timer and gets its step time from the agents.

A torchft replica that joins training peers has ten times `hang_after` for its first step, which includes the
compilation. It delays no peer meanwhile.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from slurm_ft.core.hang_timers import HangTimers
from slurm_ft.core.phases import AFTER_TRAINING, STEPLESS_PHASES
from slurm_ft.core.progress import ReplicaProgress, RunProgress
from slurm_ft.core.shared_pauses import SharedPauses
from slurm_ft.core.state import RANKS_RUN, Replica, RunState, State
from slurm_ft.core.timeouts import GRACE_FACTOR, startup_limit
from slurm_ft.core.training_hangs import TrainingWatch, hang_timeout
from slurm_ft.util.statistics import median

FINISHING_HINT = f'; if the script has more to do after its training, call report_phase("{AFTER_TRAINING}") first'

JOIN_STEPS = 3
"""A joining replica may be silent for so many steps of its peers, which compute the step that heals it."""
LAST_CALL = 1 / 3
"""With this share of `save_within` left, a stop is out of time: it would have been extended at one half."""


def is_finishing(replica: Replica, state: RunState) -> bool:
    """Returns whether peers of the replica's ranks have succeeded, so that no more training steps can follow."""
    if replica.state not in RANKS_RUN:
        return False
    peers_wait_at_exit = any(other.has_left_loop for other in state.replicas)  # to write the final model
    return bool(replica.done_ranks) or state.training_is_finished or peers_wait_at_exit


def _with_exited(state: RunState, idle: list[Replica], wall: float) -> RunState:
    """Returns the state by which the peers of idle replicas are judged: as if those had exited."""
    for replica in idle:
        state = state.with_replica(replica.to(State.DONE, wall))
    return state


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
        self.startups = StartupActivity()
        self.pauses = SharedPauses()
        self._hang_after = hang_after
        self._save_within = save_within
        self._restarts_unreported = restarts_unreported
        self._timers = HangTimers(hang_after)
        self._training = TrainingWatch(self._timers, self.pauses, min_replicas, outage_timeout)
        self._startup = _StartupHangs(self._timers, self.startups, startup_timeout)
        self._exit = _ExitHangs(self._timers)

    # Signs of life

    def started(self, replica: int) -> None:
        """Forgets the replica's previous attempt."""
        self._timers.forget(replica)
        self._exit.forget(replica)
        self.startups.forget(replica)
        self.pauses.forget(replica)

    def moved(self, replica: int, now: float, steps: int = 1, step_seconds: float = 0.0) -> None:
        """Records that the replica reported a training step or a commit."""
        self._timers.reported(replica, now, steps, step_seconds)

    def vote_failed(self, replica: int, now: float) -> None:
        """Records a failed vote, which shows only that the replica is alive."""
        self._timers.vote_failed(replica, now)

    def held_back(self, now: float) -> None:
        """Restarts the timers of the replicas that vote in vain while a newer state is awaited, which has a timeout."""
        self._timers.excuse_voters(now)

    def optimizer_stepped(self, replica: int, now: float) -> None:
        """Records an optimizer step, which may stand in for the reports of a program that makes none."""
        self._timers.optimizer_stepped(replica, now, may_count_as_move=self._restarts_unreported)

    def restore_step_time(self, replica: int, seconds: float, sharers: int = 0) -> None:
        """Uses an agent's median time between progress reports if this controller has not measured any.

        Up to `sharers` replicas may have divided those steps.
        """
        self._timers.restore_step_time(replica, seconds, sharers)

    def step_seconds(self, replica: int) -> float:
        """Returns the time to expect for the replica's next step, or 0 if it is unknown."""
        times = self._timers.step_times.get(replica)
        return median(times.usual) if times and times.usual else 0.0

    def waits(self, replica: int, index: int, ranks: int) -> None:
        """Records how many ranks on one node of the replica are waiting for a quorum."""
        self._timers.set_waiting_ranks(replica, index, ranks)

    def adopted(self, replica: int, now: float) -> None:
        """Starts the timer of a replica that was already training when this controller took over."""
        self._timers.adopt(replica, now)

    def excuse(self, replica: int, now: float) -> None:
        """Restarts the timer of a replica that waits as it was told to. That is no evidence against its peers."""
        self._timers.excuse(replica, now)

    def worked(self, replica: int, now: float) -> None:
        """Restarts the timers of a finishing replica."""
        self._timers.excuse(replica, now)
        self._exit.worked(replica, now)

    def came_back(self, replica: int, now: float) -> None:
        """Ends the stall of a replica whose ranks have all joined a quorum, before it can report a commit."""
        self._timers.excuse_if_stalled(replica, now)

    def reset_timers(self, now: float) -> None:
        """Restarts all hang timers after a stall that the replicas did not cause."""
        self._timers.reset(now)

    def all_ranks_wait(self, replica: Replica) -> bool:
        """Returns whether all ranks of the replica wait for a quorum."""
        return self._timers.all_ranks_wait(replica)

    # Finding hangs

    def find(self, state: RunState, progress: RunProgress, now: float, wall: float) -> Iterator[tuple[int, float, str]]:
        """Brings the timers up to date, and yields (replica, seconds without progress, message) for each hung replica.

        `now` is monotonic time, and `wall` is the time on the event log's clock.
        """
        self._timers.set_sharers(progress.batch_sharers(state))
        if self._hang_after <= 0:
            return
        idle = [replica for replica in state.replicas if progress.is_outside_training(replica)]
        self._excuse_idle(idle, now, wall)
        state = _with_exited(state, idle, wall)
        exempt = self._exempt(state)
        self._timers.restart(exempt, now)  # the timeout starts when the phase ends

        hung = self._training.check(state, progress, exempt, now)
        if not hung:
            hung = _blocking_stop(state, self._timers, self._save_within, now, wall)
        self._exit.update(state, now)
        for number, seconds in self._exit.find(state, now):
            if number not in hung and number not in exempt:
                message = f"hang: no progress for {seconds:.0f} s after some ranks exited with code 0"
                yield number, seconds, message + FINISHING_HINT
        for number, seconds in hung.items():
            message = _describe_hang(seconds, progress.of(number))
            if is_finishing(state.replicas[number], state):
                message += FINISHING_HINT
            yield number, seconds, message
        yield from self._startup.find(state, progress, now, wall)

    def _excuse_idle(self, idle: list[Replica], now: float, wall: float) -> None:
        """Restarts the timers of the replicas that are outside of a training."""
        for replica in idle:
            self._timers.excuse(replica.id, now)
            self._startup.idled(replica.id, wall)

    def _exempt(self, state: RunState) -> set[int]:
        """Returns the replicas whose current phase may take any time."""
        stepless_is_timed = state.uses_torchft or self._restarts_unreported
        phases = {AFTER_TRAINING}
        if not stepless_is_timed:
            phases |= STEPLESS_PHASES
        return {r.id for r in state.replicas if not phases.isdisjoint(r.phases.values())}


# --- Before the first progress ----------------------------------------------------------------------------------------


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


class _StartupHangs:
    """Judges the starting replicas. `now` is monotonic time, and `wall` is the time on the event log's clock."""

    def __init__(self, timers: HangTimers, activity: StartupActivity, startup_timeout: float) -> None:
        self._timers = timers
        self._activity = activity
        self._startup_timeout = startup_timeout  # 0 unless the user has set it
        self._idle_until: dict[int, float] = {}  # on the event log's clock

    def idled(self, replica: int, wall: float) -> None:
        """Records that a replica of a mesh is outside of its training, so that its start has not begun yet."""
        self._idle_until[replica] = wall

    def find(self, state: RunState, progress: RunProgress, now: float, wall: float) -> Iterator[tuple[int, float, str]]:
        """Yields (replica, seconds since its start, message) for each replica that hangs."""
        if state.training_is_finished:
            return
        starting = [self._without_idle_time(r) for r in state.replicas if r.state is State.RUNNING]
        if not starting:
            return
        limit = self._startup_timeout or startup_limit(self._timers.hang_after, state.longest_startup)
        members = progress.members
        peers_train = state.uses_torchft and any(r.state is State.TRAINING for r in state.replicas)
        with_manager = [r for r in starting if r.id in members]
        self._record_waits(with_manager, now)
        joined = [r.id for r in with_manager if self._catches_up(r, now, wall)]
        behind_peers = stuck_at_start({r.id: r.since for r in starting}, joined, peers_train, wall, limit)

        for replica in starting:
            seconds = wall - replica.since
            if seconds <= limit:
                continue
            # A member of the quorum may idle while it waits for its peers. If they train, it is judged by them.
            has_waited = now - self._timers.waited_at.get(replica.id, -math.inf) < limit
            may_idle = replica.id in members and (peers_train or has_waited)
            idle = None if may_idle else self._activity.idle_seconds(replica, starting)
            message = self._judge(replica, seconds, idle, limit, is_behind_peers=replica.id in behind_peers)
            if message is not None:
                yield replica.id, seconds, message

    def _judge(
        self, replica: Replica, seconds: float, idle: float | None, limit: float, is_behind_peers: bool
    ) -> str | None:
        """Describes the hang of a replica whose start has taken longer than `limit`, or returns None if it may go on.

        `idle` is the time for which no rank has worked, or None if that is unknown or proves nothing.
        """
        message = f"hang: training did not start within {seconds:.0f} s"
        if idle is None:
            return message if is_behind_peers else None
        if idle < limit:
            return None
        if is_behind_peers or self._must_start(replica):
            return f"{message}, and no rank has computed, read or written for {idle:.0f} s"
        return None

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

    def _record_waits(self, replicas: Iterable[Replica], now: float) -> None:
        """Notes which of these replicas are waiting for a quorum, or voting in vain."""
        for replica in replicas:
            if self._timers.all_ranks_wait(replica) or self._timers.is_voting(replica.id, now):
                self._timers.waited_at[replica.id] = now

    def _catches_up(self, replica: Replica, now: float, wall: float) -> bool:
        """Returns whether a replica without a commit may still be compiling, or is waiting for its peers."""
        timers = self._timers
        active_at = timers.waited_at.get(replica.id, -math.inf)
        if times := timers.step_times.get(replica.id):
            active_at = max(active_at, times.moved_at)
        silent = min(wall - replica.since, now - active_at)
        if silent <= GRACE_FACTOR * timers.hang_after:
            return True
        peer_steps = [seconds for peer in timers.step_times.values() for seconds in peer.usual]
        return bool(peer_steps) and silent <= JOIN_STEPS * median(peer_steps)


class StartupActivity:
    """The seconds for which each node of each starting replica has done no work."""

    def __init__(self) -> None:
        self._idle: dict[int, dict[int, float | None]] = {}

    def forget(self, replica: int) -> None:
        self._idle.pop(replica, None)

    def record(self, replica: int, index: int, idle: float | None) -> None:
        """Records for how long a node has done no work. `idle` is None if the node cannot tell."""
        self._idle.setdefault(replica, {})[index] = idle

    def idle_seconds(self, replica: Replica, starting: Iterable[Replica]) -> float | None:
        """Returns the time since any starting rank has worked, or None if a node of `replica` cannot tell."""
        own = self._of(replica)
        if not own or None in own:
            return None
        return min(idle for each in (replica, *starting) for idle in self._of(each) if idle is not None)

    def _of(self, replica: Replica) -> list[float | None]:
        nodes = self._idle.get(replica.id, {})
        return [nodes.get(index) for index in range(len(replica.hosts))]


# --- During a stop ----------------------------------------------------------------------------------------------------


def _blocking_stop(
    state: RunState, timers: HangTimers, save_within: float, now: float, wall: float
) -> dict[int, float]:
    """Returns the replicas without which their peers get no quorum for the checkpoint, and their stalls in seconds.

    `now` is monotonic time, and `wall` is the time on the event log's clock.
    """
    last_call = LAST_CALL * save_within
    if not _needs_quorum_urgently(state, last_call, wall):
        return {}
    training = [r for r in state.replicas if r.state is State.TRAINING]
    waiting = {r.id for r in training if timers.all_ranks_wait(r)}
    # However many they are: the Lighthouse also needs a majority, and may wait for minutes for a late replica.
    if not waiting:
        return {}
    newest = max(state.replicas[number].sync_steps for number in waiting)

    hung = {}
    for number in frozenset(r.id for r in training if not state.is_saving(r)):
        times = timers.step_times.get(number)
        is_ahead = state.replicas[number].sync_steps > newest
        if times is None or number in waiting or is_ahead:
            continue
        seconds = now - times.moved_at
        if seconds <= last_call:  # no timeout is shorter
            continue
        if seconds > hang_timeout(times, timers.step_times.values(), last_call):
            hung[number] = seconds
    return hung


def _needs_quorum_urgently(state: RunState, last_call: float, wall: float) -> bool:
    """Returns whether a stop has less than `last_call` seconds left, and its checkpoint has not begun."""
    save = state.save
    if not state.stop or save is None:
        return False
    has_time = save.due - wall >= last_call
    if save.answers or has_time:
        return False
    is_being_written = any(write.data.get("id") == save.id for write in state.writes.active(state.running))
    return not is_being_written


# --- After some ranks have exited with code 0 -------------------------------------------------------------------------


@dataclass
class _Exits:
    """How many ranks of a replica have exited, and since when the others have been waited for."""

    count: int
    since: float


class _ExitHangs:
    """Times the remaining ranks. They may be writing the last checkpoint, so they get the longer timeout."""

    def __init__(self, timers: HangTimers) -> None:
        self._timers = timers
        self._exits: dict[int, _Exits] = {}  # by replica

    def forget(self, replica: int) -> None:
        self._exits.pop(replica, None)

    def worked(self, replica: int, now: float) -> None:
        """Restarts the replica's timer, if it is running."""
        if replica in self._exits:
            self._exits[replica].since = now

    def update(self, state: RunState, now: float) -> None:
        """Restarts the timer of each replica of which further ranks have exited."""
        for replica in self._watched(state, now):
            known = self._exits.get(replica.id)
            if known is None or known.count != len(replica.done_ranks):
                self._exits[replica.id] = _Exits(len(replica.done_ranks), now)

    def find(self, state: RunState, now: float) -> Iterator[tuple[int, float]]:
        """Yields (replica, seconds without an exit or progress) for each hung replica. Call `update` first."""
        for replica in self._watched(state, now):
            since = self._exits[replica.id].since
            times = self._timers.step_times.get(replica.id)
            if times is not None:
                since = max(since, times.moved_at)
            if now - since > GRACE_FACTOR * self._timers.hang_after:
                yield replica.id, now - since

    def _watched(self, state: RunState, now: float) -> Iterator[Replica]:
        """Yields the replicas with exited ranks, except those whose other ranks may still be training."""
        for replica in state.replicas:
            if not replica.done_ranks or replica.state not in RANKS_RUN:
                continue
            reports_no_progress = replica.id not in self._timers.step_times and replica.id in self._timers.stepped_at
            if not reports_no_progress and not self._timers.optimizer_runs(replica.id, now):
                yield replica
