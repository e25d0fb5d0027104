"""Computes goodput: the fraction of the available training time that was spent on work that was not lost.

    goodput = useful / possible

`possible` is replicas x window, summed over the run's jobs. The first window opens at the run's first progress; the
time before that is reported separately as startup. Later windows open when their job starts, because resuming is part
of the cost of a failure. Windows close at the last progress if the job succeeded or is still running, and otherwise at
the job's last event.

`useful` sums, over all replicas, the time that led up to successful commits, starting at each attempt's first progress.
`Goodput` describes the other categories. The segments of one replica never overlap and lie within a window, so the
categories add up to `possible`. Goodput does not measure speed: if every step is slow, so is the median step.

Runs without torchft are measured by their progress reports. If there are none, successful and running attempts count as
useful, and a failed attempt counts up to the checkpoint from which the next one resumed. A snapshot's age is not
known then, and counts as zero.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise, zip_longest
from operator import attrgetter
from typing import NamedTuple

from slurm_ft.core.commits import WAIT_FACTOR, Commits
from slurm_ft.observe.incidents import Vote
from slurm_ft.observe.ledger import Attempt, Ledger, SessionLedger

MIN_SAMPLES = 5
"""The minimum number of samples for a median step time."""


class Segment(NamedTuple):
    """An interval of one replica's training. Synchronized replicas have mostly equal segments, which are counted.

    Attributes:
        fresh: The fraction of the work that was neither lost nor repeated.
        units: The number of steps in the interval, or 0 if unknown.
        waited: Seconds of waiting already measured within a batch of commits.
        weight: The number of commits in that batch, which weights the median step time.
    """

    start: float
    end: float
    fresh: float
    units: float = 0.0
    waited: float = 0.0
    weight: int = 1

    @property
    def seconds(self) -> float:
        return self.end - self.start


@dataclass(frozen=True)
class Goodput:
    """How a run's time was spent. Values are in replica-seconds, except `startup` and `shutdown`.

    Attributes:
        basis: What was measured: `commits` (torchft), `progress` (reported training steps) or `time`.
        possible: The total time available for training.
        useful: Time spent on steps that were committed and not repeated.
        waiting: Time that committed steps took beyond twice the median, such as waiting for a peer or a checkpoint.
        lost: Time spent on steps that were not committed, or were repeated after a rollback.
        finished: Time that finished replicas waited for the others.
        startup: Seconds from the start of the run to its first progress, or None if unknown.
        shutdown: Seconds from the last progress to the end of a successful run, otherwise None.
    """

    basis: str
    possible: float
    useful: float
    waiting: float
    lost: float
    finished: float
    startup: float | None
    shutdown: float | None

    @property
    def away(self) -> float:
        """Downtime: replica-seconds in which ranks were not running or had not made progress yet."""
        return max(0.0, self.possible - self.useful - self.waiting - self.lost - self.finished)

    @property
    def percent(self) -> float | None:
        """`useful` as a percentage of `possible`, or None if the run has not trained yet."""
        return min(100.0, 100.0 * self.useful / self.possible) if self.possible > 0 else None


def measure(ledger: Ledger) -> Goodput:
    """Computes the goodput of a run so far."""
    basis = _basis(ledger)
    if ledger.state.roles or (ledger.state.is_mesh and basis == "time"):  # nothing tells whether its calls were useful
        return Goodput(basis, 0.0, 0.0, 0.0, 0.0, 0.0, None, None)
    possible = 0.0
    finished = 0.0
    segments = Counter[Segment]()
    high_waters: dict[int, HighWater] = {}
    for session, window in _windows(ledger):
        possible += session.replicas * (window[1] - window[0])
        finished += _finished(session, window)
        live = session.ended is None and session is ledger.sessions[-1]
        for segment, count in _session_segments(session, window, basis, high_waters, live):
            segments[segment] += count
    median = _median_step_time(segments)
    waiting = sum(count * segment.fresh * _excess(segment, median) for segment, count in segments.items())
    fresh = sum(count * segment.fresh * segment.seconds for segment, count in segments.items())
    total = sum(count * segment.seconds for segment, count in segments.items())
    startup, shutdown = _startup_and_shutdown(ledger)
    finished = min(finished, max(0.0, possible - total))  # late events can postdate an attempt's end
    return Goodput(
        basis, possible, max(0.0, fresh - waiting), waiting, max(0.0, total - fresh), finished, startup, shutdown
    )


def _finished(session: SessionLedger, window: tuple[float, float]) -> float:
    """Returns the replica-seconds between the successful exits of replicas and the end of the window."""
    newest = {attempt.replica: attempt for attempt in sorted(session.attempts.values(), key=lambda a: a.number)}
    ends = (attempt.end for attempt in newest.values() if attempt.succeeded and attempt.end is not None)
    return sum(max(0.0, window[1] - max(end, window[0])) for end in ends)


def _basis(ledger: Ledger) -> str:
    attempts = [attempt for session in ledger.sessions for attempt in session.attempts.values()]
    if any(attempt.votes for attempt in attempts):
        return "commits"
    return "progress" if any(attempt.samples for attempt in attempts) else "time"


# --- measured windows ----------------------------------------------------------------------------------------


def _windows(ledger: Ledger) -> Iterator[tuple[SessionLedger, tuple[float, float]]]:
    """Yields each session from the first that trained, with the start and end of its measured window."""
    started = False
    basis = _basis(ledger)
    for session in ledger.sessions:
        firsts = [_first(attempt, basis) for attempt in session.attempts.values()]
        start = session.started if started else min((t for t in firsts if t is not None), default=None)
        if start is not None:
            started = True
            yield session, (start, max(start, _window_end(session, session is ledger.sessions[-1], basis)))


def _window_end(session: SessionLedger, newest: bool, basis: str) -> float:
    if basis == "time":  # only the first progress is known
        return session.last
    healthy = session.code == 0 if session.ended is not None else newest
    last = session.last_progress
    return last if healthy and last is not None else session.last


def _startup_and_shutdown(ledger: Ledger) -> tuple[float | None, float | None]:
    """Returns the startup and shutdown times in seconds, or None where unknown. Failed runs have no shutdown time."""
    windows = list(_windows(ledger))
    if not windows or ledger.began is None:
        return None, None
    startup = max(0.0, windows[0][1][0] - ledger.began)
    session, (_, end) = windows[-1]
    shutdown = max(0.0, session.ended - end) if session.ended is not None and session.code == 0 else None
    return startup, shutdown


# --- segments --------------------------------------------------------------------------------------------------


@dataclass
class HighWater:
    """The highest committed sync step and the highest training step of a replica, over all its attempts."""

    committed: int = -1
    step: int = -1


def _session_segments(
    session: SessionLedger, window: tuple[float, float], basis: str, high_waters: dict[int, HighWater], live: bool
) -> Iterator[tuple[Segment, int]]:
    """Yields a session's segments with their replica counts, clipped to the window and to avoid overlaps."""
    cursors: dict[int, float] = {}
    common = CommonVotes()
    for attempt in sorted(session.attempts.values(), key=lambda a: (a.replica, a.number)):
        high_water = high_waters.setdefault(attempt.replica, HighWater())
        cursor = cursors.get(attempt.replica, window[0])
        running = live and attempt.end is None
        if basis == "commits":
            candidates = _from_commits(attempt, session, high_water, running, cursor, common)
        elif basis == "progress":
            candidates = _from_progress(attempt, session, high_water)
        else:
            candidates = _from_time(attempt, session, running)
        for segment in candidates:
            if clipped := _clip(segment, cursor, window[1]):
                yield clipped, 1
                cursor = clipped.end
            elif basis == "commits":  # `common` may have counted the time before this empty segment
                cursor = max(cursor, segment.start)
        cursors[attempt.replica] = cursor
    for segment, count in common.segments():
        if clipped := _clip(segment, window[0], window[1]):
            yield clipped, count


def _clip(segment: Segment, start: float, end: float) -> Segment | None:
    """Returns the part of a segment between `start` and `end`, or None if it is empty."""
    start = max(segment.start, start)
    end = min(segment.end, end)
    if end <= start:
        return None
    return segment if (start, end) == segment[:2] else segment._replace(start=start, end=end)


def _from_commits(
    attempt: Attempt, session: SessionLedger, high_water: HighWater, running: bool, since: float, common: CommonVotes
) -> Iterator[Segment]:
    """Yields an attempt's segments from its votes. `since` is when the replica's previous attempt ended."""
    if attempt.first is None:
        return
    votes = sorted(attempt.votes, key=attrgetter("commits.ended"))
    at = attempt.first
    if any(vote.again for vote in votes):  # for retried work, only the last vote counts
        votes = [vote for vote, later in zip_longest(votes, votes[1:]) if later is None or not later.again]
    in_order = (
        bool(votes) and votes[0].commits.first > high_water.committed and max(at, since) <= votes[0].commits.ended
    )
    shared = in_order and common.take(votes)
    for vote in votes[:1] if shared else votes:
        yield from _of_vote(at, vote.commits, high_water.committed)
        at = max(at, vote.commits.ended)
        high_water.committed = (
            max(high_water.committed, vote.commits.last) if vote.commits.committed else high_water.committed
        )
    if shared:
        at = votes[-1].commits.ended
        high_water.committed = next(
            (vote.commits.last for vote in reversed(votes) if vote.commits.committed), high_water.committed
        )
    # A running attempt's current step is not lost. Any excess over the median step time counts as waiting.
    yield Segment(at, _end(attempt, session), 1.0, 1.0) if running else Segment(at, _end(attempt, session), 0.0)


def _of_vote(at: float, commits: Commits, committed: int) -> Iterator[Segment]:
    """Yields the segments from time `at` to the end of a vote. `committed` is the highest sync step committed
    before."""
    # torchft's step counter is restored from a peer or a checkpoint: a repeated number means repeated work.
    new = max(0, commits.last - max(committed, commits.first - 1)) if commits.committed else 0
    fresh = new / len(commits)
    yield Segment(at, commits.began, fresh, 1.0)
    if len(commits) > 1:
        yield Segment(commits.began, commits.ended, fresh, len(commits) - 1.0, commits.waited, len(commits) - 1)


class CommonVotes:
    """Computes the segments between two votes once for all replicas that share them, which speeds up long runs."""

    def __init__(self) -> None:
        self._counts = Counter[tuple[Vote, Vote]]()
        self._out_of_order = set[tuple[Vote, Vote]]()

    def take(self, votes: Sequence[Vote]) -> bool:
        """Counts all votes after the first and returns True. If any is out of order, counts none and returns False."""
        pairs = list(pairwise(votes))
        self._out_of_order.update(pair for pair in set(pairs) - self._counts.keys() if not _follows(*pair))
        if not self._out_of_order.isdisjoint(pairs):
            return False
        self._counts.update(pairs)
        return True

    def segments(self) -> Iterator[tuple[Segment, int]]:
        for (before, vote), count in self._counts.items():
            for segment in _of_vote(before.commits.ended, vote.commits, -1):
                yield segment, count


def _follows(before: Vote, vote: Vote) -> bool:
    """Returns whether `vote` comes after `before` and repeats none of its committed sync steps."""
    newest = before.commits.last if before.commits.committed else before.commits.first - 1
    return newest < vote.commits.first and before.commits.ended <= vote.commits.began


def _from_progress(attempt: Attempt, session: SessionLedger, high_water: HighWater) -> Iterator[Segment]:
    if attempt.first is None:
        return
    at = attempt.first
    step = None
    for t, reached in sorted(attempt.samples):
        if step is not None and reached < step:  # the script has begun another training, which repeats nothing
            step = high_water.step = 0
        before = high_water.step if step is None else step
        gained = reached - before
        fresh = max(0, reached - max(before, high_water.step)) / gained if gained > 0 else 0.0
        yield Segment(at, t, fresh, 0.0 if step is None else float(max(0, gained)))
        at = max(at, t)
        step = reached
        high_water.step = max(high_water.step, reached)
    yield Segment(at, _end(attempt, session), 0.0)


def _from_time(attempt: Attempt, session: SessionLedger, running: bool) -> Iterator[Segment]:
    started = _first(attempt, "time")
    assert started is not None
    end = _end(attempt, session)
    awaits_resume = attempt.jit_step is not None and not attempt.is_continued
    if attempt.succeeded or attempt.moved or running or awaits_resume:
        yield Segment(started, end, 1.0)
        return
    saved_at = min(max(started, attempt.checkpointed_at or started), end)
    yield from (Segment(started, saved_at, 1.0), Segment(saved_at, end, 0.0))


def _first(attempt: Attempt, basis: str) -> float | None:
    """Returns the time of the attempt's first progress, or its start if the program reports no progress."""
    return attempt.started if basis == "time" and attempt.first is None else attempt.first


def _end(attempt: Attempt, session: SessionLedger) -> float:
    return session.last if attempt.end is None else attempt.end


def _median_step_time(segments: Mapping[Segment, int]) -> float | None:
    """Returns the median step time in seconds, or None if there are too few samples."""
    steps = ((segment, count) for segment, count in segments.items() if segment.units and segment.fresh)
    step_times = sorted(
        ((segment.seconds - segment.waited) / segment.units, count * segment.weight) for segment, count in steps
    )
    ends = list(accumulate(weight for _, weight in step_times))
    if not ends or ends[-1] < MIN_SAMPLES:
        return None
    low, high = (step_times[bisect_right(ends, index)][0] for index in ((ends[-1] - 1) // 2, ends[-1] // 2))
    return (low + high) / 2


def _excess(segment: Segment, median: float | None) -> float:
    if median is None or not segment.units:
        return 0.0
    return max(segment.waited, segment.seconds - WAIT_FACTOR * median * segment.units, 0.0)
