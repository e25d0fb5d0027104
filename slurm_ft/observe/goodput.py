"""Computes goodput: the fraction of the available training time that was spent on work that was not lost.

    goodput = useful / possible

`possible` is replicas x window, summed over the run's jobs. The first window opens at the run's first progress; the
time before that is reported separately as startup. Later windows open when their job starts, because resuming is part
of a restart's cost. Windows close at the last progress if the job succeeded or is still running, and otherwise at
the job's last event. A replica does not count while it is vacant. All nodes of a joined job count from its start until
it has left, as the replicas that they could hold.

`useful` sums, over all replicas, the time that led up to commits whose work is in the model (work.py).
`Goodput` describes the other categories. The segments of one replica (segments.py) never overlap and lie within a
window, so the categories add up to `possible`. Goodput does not measure speed: if every step is slow, so is the median.

`lost` and `away` are the cost of failures. What a stop, a time limit, a move, a join or a leave has cost is `planned`.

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
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from operator import attrgetter
from typing import NamedTuple

from slurm_ft.core.commits import WAIT_FACTOR
from slurm_ft.observe.incidents import Incident
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.segments import Basis, PlannedRestarts, Segment, SegmentCounter, Window, first_activity
from slurm_ft.observe.sessions import SessionLedger

MIN_SAMPLES = 5
"""The minimum number of steps for a median step time."""


@dataclass(frozen=True)
class Goodput:
    """How a run's time was spent. Values are in replica-seconds, except `startup` and `shutdown`.

    Attributes:
        basis: What was measured: `commits` (torchft), `progress` (reported training steps) or `time`.
        possible: The total time available for training.
        useful: Time spent on steps that were committed and not repeated.
        waiting: Time that committed steps took beyond twice the median, for a checkpoint or another cause that is no
            failure.
        lost: Time spent on steps that did not reach the model or were rolled back because of a failure, and `stalled`.
        finished: Time that finished replicas waited for the others.
        startup: Seconds from the start of the run to its first progress, or None if unknown.
        shutdown: Seconds from the last progress to the end of a successful run, otherwise None.
        stalled: The part of `lost` in which healthy replicas waited because of a failure or a heal.
        planned: Time that stops, time limits, preemptions and moves took: the last checkpoint, the next start, and the
            steps that were repeated. It includes the start, the leave and the idle nodes of joined jobs.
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
    planned: float = 0.0

    @property
    def away(self) -> float:
        """Downtime after failures: replica-seconds in which ranks were not running or had not rejoined yet."""
        return max(0.0, self.possible - self.useful - self.waiting - self.lost - self.finished - self.planned)

    @property
    def percent(self) -> float | None:
        """`useful` as a percentage of `possible`, or None if the run has not trained yet."""
        return min(100.0, 100.0 * self.useful / self.possible) if self.possible > 0 else None


class _MeasuredJob(NamedTuple):
    """A session and its window. `is_live` says that it is still running."""

    session: SessionLedger
    window: Window
    is_live: bool


def measure(ledger: Ledger) -> Goodput:
    """Computes the goodput of a run so far."""
    basis = _basis(ledger)
    is_silent_mesh = ledger.state.is_mesh and basis == "time"
    if ledger.state.roles or is_silent_mesh:  # nothing tells whether its calls were useful
        return Goodput(basis, 0.0, 0.0, 0.0, 0.0, 0.0, None, None)

    jobs = _measured_jobs(ledger.sessions, basis)
    counter = SegmentCounter(basis, ledger.counter.undone)
    possible = 0.0
    finished = 0.0
    previous = None
    for session, window, is_live in jobs:
        possible += _held(session, window)
        finished += _finished(session, window)
        counter.add_session(session, window, is_live, PlannedRestarts(session, previous, ledger.incidents.all))
        previous = session

    segments = counter.segments
    incidents = ledger.incidents.all if basis == "commits" else []
    has_constant_batch = bool(jobs and jobs[-1].session.exact_data)
    delays = _measure_delays(segments, incidents, has_constant_batch)
    total = sum(count * segment.seconds for segment, count in segments.items())
    kept = sum(count * segment.fresh * segment.seconds for segment, count in segments.items())
    kept -= delays.stalled_in_kept
    discarded = sum(count * segment.planned * segment.seconds for segment, count in segments.items())
    idle = max(0.0, possible - total)
    finished = min(finished, idle)  # late events can postdate an attempt's end
    startup, shutdown = _startup_and_shutdown(ledger.began, jobs)
    goodput = Goodput(
        basis=basis,
        possible=possible,
        useful=max(0.0, kept - delays.waiting),
        waiting=delays.waiting,
        lost=max(0.0, total - kept - discarded),
        finished=finished,
        startup=startup,
        shutdown=shutdown,
        stalled=delays.stalled,
        planned=discarded + min(counter.planned_downtime, idle - finished),
    )
    has_failed_vote = any(segment.has_failed and not segment.planned for segment in segments)
    if ledger.has_failed or has_failed_vote:
        return goodput
    # What remains has a harmless cause, such as a replica that starts later than the first.
    return replace(goodput, waiting=goodput.waiting + goodput.lost + goodput.away, lost=0.0)


def _basis(ledger: Ledger) -> Basis:
    attempts = [attempt for session in ledger.sessions for attempt in session.attempts.values()]
    if any(attempt.votes for attempt in attempts):
        return "commits"
    return "progress" if any(attempt.samples for attempt in attempts) else "time"


def _measured_jobs(sessions: Sequence[SessionLedger], basis: Basis) -> list[_MeasuredJob]:
    """Returns the sessions from the first that has trained."""
    jobs: list[_MeasuredJob] = []
    for session in sessions:
        start = session.held_since(jobs[-1].session.last) if jobs else _first_progress(session, basis)
        if start is None:
            continue
        is_live = session.ended is None and session is sessions[-1]
        end = max(start, _window_end(session, is_live, basis))
        jobs.append(_MeasuredJob(session, Window(start, end), is_live))
    return jobs


def _first_progress(session: SessionLedger, basis: Basis) -> float | None:
    times = (first_activity(attempt, basis) for attempt in session.attempts.values())
    return min((t for t in times if t is not None), default=None)


def _window_end(session: SessionLedger, is_live: bool, basis: Basis) -> float:
    if basis == "time":  # only the first progress is known
        return session.last
    last_progress = session.last_progress
    if last_progress is not None and (is_live or _has_succeeded(session)):
        return last_progress
    return session.last


def _has_succeeded(session: SessionLedger) -> bool:
    return session.ended is not None and session.code == 0


def _held(session: SessionLedger, window: Window) -> float:
    """Returns the replica-seconds for which the session has held nodes, without the spares of the head's job."""
    holdings = session.holdings
    vacant = sum(holdings.vacant_seconds(replica, *window) for replica in range(session.replicas))
    return session.replicas * (window.end - window.start) - vacant + holdings.idle_seconds(*window)


def _finished(session: SessionLedger, window: Window) -> float:
    """Returns the replica-seconds between the successful exits of replicas and the end of the window."""
    newest = {attempt.replica: attempt for attempt in sorted(session.attempts.values(), key=attrgetter("number"))}
    ends = (attempt.end for attempt in newest.values() if attempt.succeeded and attempt.end is not None)
    return sum(max(0.0, window.end - max(end, window.start)) for end in ends)


def _startup_and_shutdown(began: float | None, jobs: Sequence[_MeasuredJob]) -> tuple[float | None, float | None]:
    """Returns the startup and shutdown times in seconds, or None where unknown. Failed runs have no shutdown time."""
    if not jobs or began is None:
        return None, None
    startup = max(0.0, jobs[0].window.start - began)
    last = jobs[-1]
    if last.session.ended is None or last.session.code != 0:
        return startup, None
    return startup, max(0.0, last.session.ended - last.window.end)


@dataclass
class Delays:
    """Delays in replica-seconds.

    Attributes:
        waiting: Those of kept steps that no failure explains.
        stalled: Those of healthy replicas that a failure or a heal has caused.
        stalled_in_kept: The stalls in steps that were kept.
    """

    waiting: float = 0.0
    stalled: float = 0.0
    stalled_in_kept: float = 0.0


def _measure_delays(segments: Mapping[Segment, int], incidents: Iterable[Incident], has_constant_batch: bool) -> Delays:
    """Compares the counted segments with the median step time. Only `incidents` and failed votes can cause stalls."""
    delays = Delays()
    median = _median_step_time(segments)
    if median is None:
        return delays
    disturbances = _Disturbances(incidents, step_seconds=median)
    exposure = {segment: disturbances.exposure(segment) for segment in segments if segment.units}
    undisturbed = {segment: segments[segment] for segment, exposed in exposure.items() if not exposed}
    if undisturbed_median := _median_step_time(undisturbed):
        median = undisturbed_median
    # With a constant global batch, the survivors take longer because they do more.
    usual = WAIT_FACTOR * median if has_constant_batch else median

    for segment, exposed in exposure.items():
        count = segments[segment]
        stall = min(exposed, max(0.0, segment.seconds - usual * segment.units))
        if segment.weight or segment.fresh:  # otherwise it is the replica's own hang
            delays.stalled += count * (1 - segment.planned) * stall
        delays.stalled_in_kept += count * segment.fresh * stall
        if segment.weight:
            excess = max(segment.waited, segment.seconds - WAIT_FACTOR * median * segment.units)
            delays.waiting += count * segment.fresh * max(0.0, excess - stall)
    return delays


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


class _Disturbances:
    """The periods in which survivors may stall."""

    def __init__(self, incidents: Iterable[Incident], step_seconds: float) -> None:
        periods = sorted(period for incident in incidents for period in _periods_of(incident, step_seconds))
        self._starts = [start for start, _ in periods]
        self._ends = list(accumulate((end for _, end in periods), max))  # a running maximum, so that it is sorted

    def exposure(self, segment: Segment) -> float:
        """Returns the most seconds by which failures can have delayed a segment."""
        if segment.has_failed:
            return segment.seconds
        index = bisect_left(self._ends, segment.start)
        if index == len(self._ends):
            return 0.0
        end = min(segment.end, self._ends[index]) if segment.is_batch else segment.end
        return max(0.0, end - max(segment.start, self._starts[index]))


def _periods_of(incident: Incident, step_seconds: float) -> Iterator[tuple[float, float]]:
    """Yields the start and end of two periods: until a failure is detected, and while its replica rejoins.

    They include the next step, in which the survivors notice the failure, or a healed replica may still compile.
    """
    stages = incident.stages
    yield incident.failed, incident.failed + stages.get("detected", 0.0) + step_seconds
    rejoins = [stages[name] for name in ("head", "imported", "joined", "committed") if name in stages]
    if rejoins:
        yield incident.failed + min(rejoins), incident.failed + max(stages.values()) + step_seconds
