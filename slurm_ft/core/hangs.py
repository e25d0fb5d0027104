"""Which replica hangs: judged by progress, against its own pace and its peers'.

A replica moves when its training step or its commits change. It hangs when it has not moved for longer than
FACTOR times its median step and longer than the policy's `hang_after`, while a peer has kept moving through the
newer half of that time: when all stand still, one a moment longer than another, they may be waiting for each other, for
data or for a checkpoint, and to restart those that only wait would lose what they hold. A peer that waits for a quorum
says so, and is as good as one that moves: it waits for whoever does not ask for one. One of them is the first to go
on when the wait is over, and says nothing of the others until it has moved for as long as they had to wait. A replica
that is left alone, or whose peers have finished the training, has only its own pace, and more time. So have all that
stand still together: after that they can only be waiting for each other, and the first that stopped is restarted.

A program that neither reports steps nor commits is judged by its optimizer steps. It cannot say that it is evaluating,
so it is restarted only if the user has set `hang_after`; controller/alerts.py reports its stall in any case.

A new controller restarts each replica's timer, and learns its pace from the agents.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from statistics import median

from slurm_ft.core.progress import ReplicaProgress, RunProgress
from slurm_ft.core.state import CHECKPOINT, FINAL, RANKS_RUN, Replica, RunState, State

FACTOR = 20.0
"""How many of its own steps a replica may stand still; far above the spread of healthy steps."""
GRACE_FACTOR = 10.0
"""A replica without moving peers, or without a known pace, has this many times `hang_after`: it may be saving."""
MIN_STARTUP_TIMEOUT = 120.0
"""Seconds that a program has for its imports, its data and its model, at least."""
WINDOW = 32
LONG_PAUSE = 1.0
"""Seconds; a shorter one says nothing of a hang."""


@dataclass
class StepTimes:
    """How one replica has moved since its attempt began; times in seconds on one clock."""

    moved_at: float
    steps: deque[float] = field(default_factory=lambda: deque(maxlen=WINDOW))
    pauses: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=WINDOW))
    """The long ones, and its begin: when each ended, and how long it was."""

    def __post_init__(self) -> None:
        self.pauses.append((self.moved_at, math.inf))

    def moved(self, now: float, steps: int = 1, step_seconds: float = 0.0) -> None:
        """It has made so many steps since the last time, each but the first in `step_seconds`."""
        others = min(steps - 1, WINDOW)
        first = max(0.0, now - self.moved_at - (steps - 1) * step_seconds)
        if first >= LONG_PAUSE:
            self.pauses.append((now - (steps - 1) * step_seconds, first))
        self.steps.append(first)
        self.steps.extend([step_seconds] * others)
        self.moved_at = now

    @property
    def usual(self) -> list[float]:
        """Seconds between its moves. The first interval holds the start-up, and says nothing of a step."""
        return list(self.steps)[1:]

    def moves(self, now: float, span: float) -> bool:
        """Has it kept moving for so many seconds, with no pause as long as that?"""
        pauses = ((now, now - self.moved_at), *self.pauses)
        return all(pause < max(span, LONG_PAUSE) or ended <= now - span for ended, pause in pauses)


def hang_timeout(pace: StepTimes, peers: Iterable[StepTimes], hang_after: float) -> float:
    """Seconds that a replica may stand still: by its own steps, or by its peers' when it has made too few."""
    usual = pace.usual or [seconds for peer in peers for seconds in peer.usual]
    return max(hang_after, FACTOR * median(usual)) if usual else GRACE_FACTOR * hang_after


def hanging(
    paces: Mapping[int, StepTimes],
    training: frozenset[int],
    standing: frozenset[int],
    alone: bool,
    now: float,
    hang_after: float,
    waiting: frozenset[int] = frozenset(),
) -> dict[int, float]:
    """The replicas that hang, with the seconds since each has moved.

    `training` are those that should move. Those of them that are `standing` have said that they do something in which
    no step ends, such as a checkpoint, and have as much time as one that is alone. `alone` says that no other replica
    trains or will come back. Those that are `waiting` have asked for a quorum.
    """
    still = {replica: now - paces[replica].moved_at for replica in training if replica in paces}
    late = [r for r, seconds in still.items() if seconds > hang_after]  # nobody has less time
    usual = {r: hang_timeout(paces[r], paces.values(), hang_after) for r in late}
    limits = {r: max(limit, GRACE_FACTOR * hang_after) if r in standing else limit for r, limit in usual.items()}
    found = {r: still[r] for r in late if still[r] > limits[r]}
    if alone:
        return {r: seconds for r, seconds in found.items() if seconds > GRACE_FACTOR * hang_after}
    waited_for = found.keys() - waiting if waiting else set[int]()
    peers = [paces[r] for r in still if r not in found and r not in standing]
    return {
        r: seconds
        for r, seconds in found.items()
        if r in waited_for or any(peer.moves(now, seconds / 2) for peer in peers)
    }


def deadlocked(
    paces: Mapping[int, StepTimes], training: frozenset[int], now: float, hang_after: float
) -> dict[int, float]:
    """The first that stopped, with the seconds since, where all that should move have stood still for too long."""
    still = {replica: now - paces[replica].moved_at for replica in training if replica in paces}
    if any(
        s <= max(GRACE_FACTOR * hang_after, hang_timeout(paces[r], paces.values(), hang_after))
        for r, s in still.items()
    ):
        return {}
    return dict(sorted(still.items(), key=lambda item: -item[1])[:1])


def stuck_at_start(
    started: Mapping[int, float], joined: Iterable[int], peers_train: bool, now: float, hang_after: float
) -> dict[int, float]:
    """The replicas that hang before they have begun, with the seconds since their ranks were started.

    `started` holds when, for those that have not moved yet; `joined` are those that have made their Manager: what comes
    after that, the first quorum, one may wait for as long as its peers train between two synchronisations.
    """
    limit = max(MIN_STARTUP_TIMEOUT, 2 * hang_after)
    return {r: now - t for r, t in started.items() if peers_train and r not in set(joined) and now - t > limit}


def _position(known: ReplicaProgress) -> str:
    if known.step is not None:
        return f" at step {known.step}"
    return f" after {max(known.optimizer_steps.values())} optimizer steps" if known.optimizer_steps else ""


STEPLESS_PHASES = frozenset({CHECKPOINT, "eval"})
"""Phases in which no step ends, so that a replica may stand still for longer."""


class HangDetector:
    """`hang_after` (seconds, 0 turns it off), `min_replicas` and `restarts_unreported` are the policy's."""

    def __init__(self, hang_after: float, min_replicas: int, restarts_unreported: bool = False) -> None:
        self._restarts_unreported = restarts_unreported
        self._reporting: set[int] = set()
        self._stepped_at: dict[int, float] = {}  # each replica's last optimizer step
        self._hang_after, self._min_replicas = hang_after, min_replicas
        self._paces: dict[int, StepTimes] = {}
        self._left: dict[int, tuple[int, float]] = {}  # how many ranks have ended well, and when the last did
        self._waits: dict[int, dict[int, int]] = {}  # of each replica: how many ranks wait for a quorum, by host
        self._enough = True  # replicas are there, or on their way, for a quorum

    def started(self, replica: int) -> None:
        """A new attempt has no pace yet."""
        self._paces.pop(replica, None)
        self._reporting.discard(replica)
        self._stepped_at.pop(replica, None)
        self._left.pop(replica, None)
        self._waits.pop(replica, None)

    def moved(self, replica: int, now: float, steps: int = 1, step_seconds: float = 0.0) -> None:
        """The replica has reported a step or a commit."""
        if replica not in self._reporting:
            self._reporting.add(replica)
            self._paces.pop(replica, None)  # reports may be much rarer than optimizer steps
        self._advance(replica, now, steps, step_seconds)

    def optimizer_stepped(self, replica: int, now: float) -> None:
        self._stepped_at[replica] = now
        if self._restarts_unreported and replica not in self._reporting:
            self._advance(replica, now)

    def restore_step_time(self, replica: int, seconds: float) -> None:
        """Take an agent's median time between two reports, if this controller has measured none."""
        if seconds and replica in self._reporting and not self._paces[replica].steps:
            self._paces[replica].steps.extend([seconds] * 3)  # outweighs the first, partial interval

    def _advance(self, replica: int, now: float, steps: int = 1, step_seconds: float = 0.0) -> None:
        if replica in self._paces:
            self._paces[replica].moved(now, steps, step_seconds)
        else:
            self._paces[replica] = StepTimes(now)

    def waits(self, replica: int, index: int, ranks: int) -> None:
        """So many of its ranks on this host wait for a quorum."""
        self._waits.setdefault(replica, {})[index] = ranks

    def adopted(self, replica: int, now: float) -> None:
        """It trains already, and counts as one that has moved just now."""
        self._reporting.add(replica)
        self._paces[replica] = StepTimes(now)

    def reset_timers(self, now: float) -> None:
        """That nobody was seen to move was our own doing."""
        for pace in self._paces.values():
            pace.moved_at = now

    def find(self, state: RunState, progress: RunProgress, now: float, wall: float) -> Iterator[tuple[int, float, str]]:
        """Each replica that hangs, since how many seconds, and how that shows. `now` is time.monotonic(), and `wall`
        the clock of the events."""
        if self._hang_after <= 0:
            return
        found = self._standing_still(state, now)
        for number, seconds in self._behind(state, now):
            if number not in found:
                yield number, seconds, f"its other ranks ended well {seconds:.0f} s ago, and it has not moved since"
        for number, seconds in found.items():
            yield number, seconds, f"it stood still for {seconds:.0f} s{_position(progress.of(number))}"
        started = {r.id: r.since for r in state.replicas if r.state is State.RUNNING}
        if started and state.collective and state.first_done is None:
            peers_train = any(r.state is State.TRAINING for r in state.replicas)
            stuck = stuck_at_start(started, progress.members, peers_train, wall, self._hang_after)
            for number, seconds in stuck.items():
                yield number, seconds, f"it has not begun to train within {seconds:.0f} s"

    def _standing_still(self, state: RunState, now: float) -> dict[int, float]:
        """The replicas that train no more, with the seconds since each has moved."""
        if all(now - pace.moved_at <= self._hang_after for pace in self._paces.values()):
            self._may_go_on(state, now)
            return {}  # as nearly always, and what follows takes its time
        replicas = state.replicas
        finished = state.collective and state.first_done is not None  # who is left may be writing the last checkpoint
        training = frozenset(r.id for r in replicas if r.state is State.TRAINING)
        standing = frozenset(r.id for r in replicas if not STEPLESS_PHASES.isdisjoint(r.phases.values()))
        standing |= {r.id for r in replicas if state.is_writing(r)}
        alone = finished or sum(r.state not in FINAL for r in replicas) == 1
        waiting = frozenset(r.id for r in replicas if self._waits_as_a_whole(r))
        found = hanging(self._paces, training, standing, alone, now, self._hang_after, waiting)
        if not found and self._may_go_on(state, now):
            found = deadlocked(self._paces, training, now, self._hang_after)
            if found:
                self.reset_timers(now)  # they may have waited for this one
        return {r: seconds for r, seconds in found.items() if not self._optimizer_runs(r, now)}

    def _optimizer_runs(self, replica: int, now: float) -> bool:
        return now - self._stepped_at.get(replica, -math.inf) <= self._hang_after

    def _waits_as_a_whole(self, replica: Replica) -> bool:
        """A replica asks for a quorum when all its ranks do: where one hangs, its siblings only wait for that one."""
        return replica.state in RANKS_RUN and sum(self._waits.get(replica.id, {}).values()) >= replica.ranks

    def _may_go_on(self, state: RunState, now: float) -> bool:
        """Are there enough replicas for a quorum? Those that had to wait for more have their time anew."""
        before = self._enough
        self._enough = sum(r.state not in FINAL | {State.PARKED} for r in state.replicas) >= self._min_replicas
        if self._enough and not before:
            self.reset_timers(now)
        return self._enough

    def _behind(self, state: RunState, now: float) -> Iterator[tuple[int, float]]:
        """Replicas of which some ranks have ended well, and whose others have done nothing that shows since, with the
        seconds. They may be writing the last checkpoint, so they have as much time as one that trains alone."""
        for r in state.replicas:
            if not r.done_ranks or r.state not in RANKS_RUN:
                continue
            if self._optimizer_runs(r.id, now) or (r.id in self._stepped_at and r.id not in self._paces):
                continue
            if self._left.get(r.id, (0, now))[0] != len(r.done_ranks):
                self._left[r.id] = len(r.done_ranks), now
            since = self._left[r.id][1]
            seconds = now - max(since, self._paces[r.id].moved_at if r.id in self._paces else since)
            if seconds > GRACE_FACTOR * self._hang_after:
                yield r.id, seconds
