"""Computes goodput: the fraction of the available training time that was spent on work that was not lost.

    goodput = useful / possible

`possible` is replicas x window, summed over the run's jobs. The first window opens at the run's first progress; the
time before that is reported separately as startup. Later windows open when their job starts, because resuming is part
of the cost of a failure. Windows close at the last progress if the job succeeded or is still running, and otherwise at
the job's last event.

`useful` sums, over all replicas, the time that led up to commits whose work is in the model (work.py).
`Goodput` describes the other categories. The segments of one replica never overlap and lie within a window, so the
categories add up to `possible`. Goodput does not measure speed: if every step is slow, so is the median step.

A step that is under way at a failure, a retry or a rejoin has stalled for as long as it exceeds the median, and that
time is lost. A slow step at any other time is not a cost of failures.

Runs without torchft are measured by their progress reports. If there are none, successful and running attempts count as
useful, and a failed attempt counts up to the checkpoint from which the next one resumed. A snapshot's age is not
known then, and counts as zero.

Progress reports are sampled every few seconds, so up to one sampling interval before a failure counts as lost. With a
constant global batch, the survivors do more work in each step, so a stall begins only at twice the median.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from operator import attrgetter
from typing import NamedTuple

from slurm_ft.core.commits import WAIT_FACTOR
from slurm_ft.observe.incidents import Vote
from slurm_ft.observe.ledger import Attempt, Ledger, SessionLedger

MIN_SAMPLES = 5
"""The minimum number of steps for a median step time."""


class _Window(NamedTuple):
    """The measured part of a session, as Unix times."""

    start: float
    end: float


class Segment(NamedTuple):
    """An interval of one replica's training. Synchronized replicas have mostly equal segments, which are counted.

    Attributes:
        fresh: The fraction of the work that was neither lost nor repeated.
        units: The number of training steps in the interval, or 0 if unknown.
        waited: Seconds of waiting already measured within a batch of commits.
        weight: Its weight in the median step time. 0 for the start of an attempt, which may include compilation.
        has_failed: Whether it includes a failed vote.
        is_batch: Whether it has several commits of one quorum, and so may last for days.
    """

    start: float
    end: float
    fresh: float
    units: float = 0.0
    waited: float = 0.0
    weight: int = 1
    has_failed: bool = False
    is_batch: bool = False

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
        waiting: Time that committed steps took beyond twice the median, for a checkpoint or another cause that is no
            failure.
        lost: Time spent on steps that did not reach the model or were rolled back, and `stalled`.
        finished: Time that finished replicas waited for the others.
        startup: Seconds from the start of the run to its first progress, or None if unknown.
        shutdown: Seconds from the last progress to the end of a successful run, otherwise None.
        stalled: The part of `lost` in which healthy replicas waited because of a failure or a heal.
    """

    basis: str
    possible: float
    useful: float
    waiting: float
    lost: float
    finished: float
    startup: float | None
    shutdown: float | None
    stalled: float = 0.0

    @property
    def away(self) -> float:
        """Downtime: replica-seconds in which ranks were not running or had not rejoined the training yet."""
        return max(0.0, self.possible - self.useful - self.waiting - self.lost - self.finished)

    @property
    def percent(self) -> float | None:
        """`useful` as a percentage of `possible`, or None if the run has not trained yet."""
        return min(100.0, 100.0 * self.useful / self.possible) if self.possible > 0 else None


def measure(ledger: Ledger) -> Goodput:
    """Computes the goodput of a run so far."""
    basis = _basis(ledger)
    is_silent_mesh = ledger.state.is_mesh and basis == "time"
    if ledger.state.roles or is_silent_mesh:  # nothing tells whether its calls were useful
        return Goodput(basis, 0.0, 0.0, 0.0, 0.0, 0.0, None, None)
    possible = 0.0
    finished = 0.0
    segments = Counter[Segment]()
    reached: dict[int, int] = {}  # each replica's highest training step
    for session, window in _windows(ledger):
        possible += session.replicas * (window.end - window.start)
        finished += _finished(session, window)
        live = session.ended is None and session is ledger.sessions[-1]
        if basis == "commits":
            segments += _from_commits(session, window, ledger.counter.undone, live)
        else:
            segments.update(_without_commits(session, window, basis, reached, live))
    waiting, stalled, stalled_in_kept = _delays(segments, ledger, basis)
    fresh = sum(count * segment.fresh * segment.seconds for segment, count in segments.items()) - stalled_in_kept
    total = sum(count * segment.seconds for segment, count in segments.items())
    startup, shutdown = _startup_and_shutdown(ledger)
    finished = min(finished, max(0.0, possible - total))  # late events can postdate an attempt's end
    return Goodput(
        basis,
        possible,
        max(0.0, fresh - waiting),
        waiting,
        max(0.0, total - fresh),
        finished,
        startup,
        shutdown,
        stalled,
    )


def _finished(session: SessionLedger, window: _Window) -> float:
    """Returns the replica-seconds between the successful exits of replicas and the end of the window."""
    newest = {attempt.replica: attempt for attempt in sorted(session.attempts.values(), key=lambda a: a.number)}
    ends = (attempt.end for attempt in newest.values() if attempt.succeeded and attempt.end is not None)
    return sum(max(0.0, window.end - max(end, window.start)) for end in ends)


def _basis(ledger: Ledger) -> str:
    attempts = [attempt for session in ledger.sessions for attempt in session.attempts.values()]
    if any(attempt.votes for attempt in attempts):
        return "commits"
    return "progress" if any(attempt.samples for attempt in attempts) else "time"


# --- measured windows ----------------------------------------------------------------------------------------


def _windows(ledger: Ledger) -> Iterator[tuple[SessionLedger, _Window]]:
    """Yields each session from the first that trained, with the start and end of its measured window."""
    started = False
    basis = _basis(ledger)
    for session in ledger.sessions:
        if started:
            start = session.started
        else:
            firsts = (_first(attempt, basis) for attempt in session.attempts.values())
            known = [t for t in firsts if t is not None]
            if not known:
                continue
            start = min(known)
            started = True
        end = _window_end(session, session is ledger.sessions[-1], basis)
        yield session, _Window(start, max(start, end))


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
    _, first_window = windows[0]
    startup = max(0.0, first_window.start - ledger.began)
    last_session, last_window = windows[-1]
    if last_session.ended is None or last_session.code != 0:
        return startup, None
    return startup, max(0.0, last_session.ended - last_window.end)


# --- segments --------------------------------------------------------------------------------------------------


def _without_commits(
    session: SessionLedger, window: _Window, basis: str, reached: dict[int, int], live: bool
) -> Iterator[Segment]:
    """Yields a session's segments, clipped to the window and to avoid overlaps."""
    cursors: dict[int, float] = {}
    for _, attempt in sorted(session.attempts.items()):
        if basis == "progress":
            candidates = _from_progress(attempt, session, reached)
        else:
            candidates = _from_time(attempt, session, live and attempt.end is None)
        for segment in candidates:
            if clipped := _clip(segment, cursors.get(attempt.replica, window.start), window.end):
                yield clipped
                cursors[attempt.replica] = clipped.end


def _clip(segment: Segment, start: float, end: float) -> Segment | None:
    """Returns the part of a segment between `start` and `end`, or None if it is empty."""
    start = max(segment.start, start)
    end = min(segment.end, end)
    if end <= start:
        return None
    if start == segment.start and end == segment.end:
        return segment
    return segment._replace(start=start, end=end)


def _from_commits(session: SessionLedger, window: _Window, undone: Counter[Vote], live: bool) -> Counter[Segment]:
    """Counts a session's segments. Those that replicas share are computed once, which speeds up long runs."""
    shared = Counter[tuple[float, Vote, bool, bool]]()
    segments = Counter[Segment]()
    cursors: dict[int, float] = {}
    for _, attempt in sorted(session.attempts.items()):
        since = attempt.up_since(uses_torchft=True)
        if since is None:
            continue
        votes = sorted(attempt.final_votes, key=attrgetter("commits.ended"))
        since = max(since, cursors.get(attempt.replica, window.start))
        starts = list(accumulate((vote.commits.ended for vote in votes), max, initial=since))
        shared.update(
            (at, vote, vote in attempt.left_out, vote is votes[0]) for at, vote in zip(starts, votes, strict=False)
        )
        is_kept = attempt.succeeded or (live and attempt.end is None)  # what follows its last vote
        interval = max((vote.commits.lost or 1 for vote in votes[-2:]), default=0)
        if rest := _clip(Segment(starts[-1], _end(attempt, session), float(is_kept), interval, weight=0), *window):
            segments[rest] += 1
        cursors[attempt.replica] = max(starts[-1], _end(attempt, session))
    for (at, vote, is_left_out, is_first), count in shared.items():
        for segment in _of_vote(at, vote, undone[vote], is_left_out, is_first):
            if clipped := _clip(segment, at, window.end):
                segments[clipped] += count
    return segments


def _of_vote(at: float, vote: Vote, undone: int, is_left_out: bool, is_first: bool) -> Iterator[Segment]:
    """Yields the segments from time `at` to the end of a vote, whose last `undone` sync steps were rolled back."""
    commits = vote.commits
    interval = max(1, commits.lost)
    has_failed = vote.again or not commits.committed
    is_kept = commits.committed and undone < len(commits) and not is_left_out
    yield Segment(at, commits.began, float(is_kept), interval, 0.0, 0 if is_first else interval, has_failed)
    if later := len(commits) - 1:
        steps = later * interval
        fresh = max(0.0, 1 - undone / later)
        yield Segment(commits.began, commits.ended, fresh, steps, commits.waited, steps, is_batch=later > 1)


def _from_progress(attempt: Attempt, session: SessionLedger, highest: dict[int, int]) -> Iterator[Segment]:
    if attempt.first is None:
        return
    at = attempt.first
    step = None
    for t, reached in sorted(attempt.samples):
        high_water = highest.get(attempt.replica, -1)
        if step is not None and reached < step:  # the script has begun another training, which repeats nothing
            step = high_water = 0
        before = high_water if step is None else step
        gained = reached - before
        fresh = max(0, reached - max(before, high_water)) / gained if gained > 0 else 0.0
        yield Segment(at, t, fresh, 0.0 if step is None else float(max(0, gained)))
        at = max(at, t)
        step = reached
        highest[attempt.replica] = max(high_water, reached)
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
    # A weighted median: each step time counts as often as its weight says.
    total_weight = ends[-1]
    low, _ = step_times[bisect_right(ends, (total_weight - 1) // 2)]
    high, _ = step_times[bisect_right(ends, total_weight // 2)]
    return (low + high) / 2


def _delays(segments: Mapping[Segment, int], ledger: Ledger, basis: str) -> tuple[float, float, float]:
    """Returns the replica-seconds of delays without a failure, of stalls, and of the stalls in kept steps."""
    median = _median_step_time(segments)
    if median is None:
        return 0.0, 0.0, 0.0
    periods = sorted(_disturbances(ledger, median)) if basis == "commits" else []
    ends = list(accumulate((end for _, end in periods), max))
    exposure = {segment: _exposure(segment, periods, ends) for segment in segments if segment.units}
    undisturbed = {segment: segments[segment] for segment, exposed in exposure.items() if not exposed}
    median = _median_step_time(undisturbed) or median
    # With a constant global batch, the survivors take longer because they do more.
    usual = WAIT_FACTOR * median if ledger.sessions[-1].exact_data else median
    waiting = stalled = stalled_in_kept = 0.0
    for segment, exposed in exposure.items():
        count = segments[segment]
        stall = min(exposed, max(0.0, segment.seconds - usual * segment.units))
        if segment.weight or segment.fresh:  # otherwise it is the replica's own hang
            stalled += count * stall
        stalled_in_kept += count * segment.fresh * stall
        if segment.weight:
            excess = max(segment.waited, segment.seconds - WAIT_FACTOR * median * segment.units)
            waiting += count * segment.fresh * max(0.0, excess - stall)
    return waiting, stalled, stalled_in_kept


def _disturbances(ledger: Ledger, step_seconds: float) -> Iterator[tuple[float, float]]:
    """Yields the periods in which survivors may stall: until a failure is detected, and while its replica rejoins.

    They include the next step, in which the survivors notice the failure, or a healed replica may still compile.
    """
    for incident in ledger.incidents.all:
        stages = incident.stages
        end = max(stages.values(), default=0.0)
        yield incident.failed, incident.failed + stages.get("detected", 0.0) + step_seconds
        if rejoins := [stages[name] for name in ("head", "imported", "joined", "committed") if name in stages]:
            yield incident.failed + min(rejoins), incident.failed + end + step_seconds


def _exposure(segment: Segment, periods: Sequence[tuple[float, float]], ends: Sequence[float]) -> float:
    """Returns the most that failures can have delayed a segment. `ends` is the running maximum of the periods' ends."""
    if segment.has_failed:
        return segment.seconds
    index = bisect_left(ends, segment.start)
    if index == len(periods):
        return 0.0
    end = min(segment.end, ends[index]) if segment.is_batch else segment.end
    return max(0.0, end - max(segment.start, periods[index][0]))
