"""Cuts the replicas' time into segments, each of which knows how much of its work was kept. goodput.py adds them up."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate
from operator import attrgetter
from typing import Literal, NamedTuple

from slurm_ft.errors import EXIT_DONE
from slurm_ft.observe.incidents import Incident, Vote
from slurm_ft.observe.sessions import Attempt, SessionLedger

Basis = Literal["commits", "progress", "time"]
"""What a run is measured by: torchft's votes, the reported training steps, or only the times of its attempts."""
REPORT_DELAY = 2.0
"""Seconds by which Slurm's SIGTERM may fail a vote before the log says that a job leaves."""


class Window(NamedTuple):
    """A measured part of a session, as Unix times."""

    start: float
    end: float


class PlannedRestarts:
    """Tells the planned restarts of a job from its failures: stops, time limits, preemptions, moves, joins and leaves.

    `previous` is the job before it, and `incidents` are those of the run.
    """

    def __init__(self, session: SessionLedger, previous: SessionLedger | None, incidents: Iterable[Incident]) -> None:
        self._session = session
        self._starts_as_planned = previous is not None and (previous.stopped is not None or previous.code == EXIT_DONE)
        self._failures: dict[int, list[Incident]] = defaultdict(list)  # by replica
        for incident in incidents:
            if incident.failure is not None and session.started <= incident.failed <= session.last:
                self._failures[incident.replica].append(incident)
        self._votes_of_stopped = {
            vote for attempt in session.running.values() if self._is_stopped(attempt) for vote in attempt.votes
        }

    def has_ended(self, attempt: Attempt) -> bool:
        """Returns whether a stop, a move or a leave has ended the attempt."""
        return self._is_stopped(attempt) or (attempt.leaves_as_planned and not self._has_failed(attempt))

    def has_discarded(self, vote: Vote) -> bool:
        """Returns whether the job's stop is the reason if the model lacks work of this vote."""
        if vote.commits.committed:  # the ranks have kept it to the end, so the checkpoint lacked it
            return vote in self._votes_of_stopped
        return self._session.stopped is not None and vote.commits.ended >= self._session.stopped

    def has_failed_vote(self, segment: Segment) -> bool:
        """Returns whether the segment has a failed vote, and a job of a shared run was leaving at that time."""
        if not segment.has_failed:
            return False
        return any(segment.start <= t <= segment.end + REPORT_DELAY for t in self._session.handovers)

    def downtime(self, window: Window, uptimes: Mapping[tuple[int, int], Window]) -> float:
        """Returns the replica-seconds from the job's start, a move, a join or the stop until a replica trains or fails.

        They include the idle nodes of joined jobs. `uptimes` has the time that the segments of each attempt cover, by
        replica and attempt.
        """
        holdings = self._session.holdings
        down_since = {  # by replica, while it is down as planned
            replica: window.start
            for replica in range(self._session.replicas)
            if self._starts_as_planned or holdings.begins_vacant(replica)
        }
        seconds = holdings.idle_seconds(*window)
        for key, uptime in sorted(uptimes.items()):
            attempt = self._session.attempts[key]
            since = down_since.pop(attempt.replica, None)
            if since is not None:
                seconds += self._until_failure(attempt.replica, since, min(uptime.start, window.end))
            if self.has_ended(attempt) and not attempt.succeeded:
                down_since[attempt.replica] = max(uptime.end, window.start)
        return seconds + sum(self._until_failure(replica, since, window.end) for replica, since in down_since.items())

    def _until_failure(self, replica: int, start: float, end: float) -> float:
        """Returns the seconds from `start` to `end`, or to the replica's first failure, in which it has had nodes."""
        times = (incident.failed for incident in self._failures[replica] if incident.failed >= start)
        end = min(end, min(times, default=math.inf))
        return max(0.0, end - start - self._session.holdings.vacant_seconds(replica, start, end))

    def _is_stopped(self, attempt: Attempt) -> bool:
        is_latest = attempt is self._session.running[attempt.replica]
        return self._session.stopped is not None and is_latest and not self._has_failed(attempt)

    def _has_failed(self, attempt: Attempt) -> bool:
        return any(incident.attempt == attempt.number for incident in self._failures[attempt.replica])


class Segment(NamedTuple):
    """An interval of one replica's training. Synchronized replicas have mostly equal segments, which are counted.

    Attributes:
        fresh: The fraction of the work that was neither lost nor repeated.
        units: The number of training steps in the interval, or 0 if unknown.
        waited: Seconds of waiting already measured within a batch of commits.
        weight: Its weight in the median step time. 0 for the start of an attempt, which may include compilation.
        has_failed: Whether it includes a failed vote.
        is_batch: Whether it has several commits of one quorum, and so may last for days.
        planned: The fraction of the work that a planned restart has discarded or repeated.
    """

    start: float
    end: float
    fresh: float
    units: float = 0.0
    waited: float = 0.0
    weight: int = 1
    has_failed: bool = False
    is_batch: bool = False
    planned: float = 0.0

    @property
    def seconds(self) -> float:
        return self.end - self.start

    def discarded_as_planned(self) -> Segment:
        """Returns the segment with all of its lost work put down to a planned restart."""
        return self._replace(planned=1 - self.fresh)


_TimedVote = tuple[float, Vote, bool, bool]
"""A vote as one replica has seen it: when its work began, the vote, whether the replica was left out of it, and whether
it is the attempt's first. It is a plain tuple for speed."""
_Uptimes = dict[tuple[int, int], Window]
"""The time that the segments of each attempt cover, by replica and attempt."""


class SegmentCounter:
    """Counts the segments of a run in `segments`. Those of one replica never overlap, and lie within a window.

    `undone` has, for each vote, how many of its last sync steps were rolled back. `planned_downtime` has the
    replica-seconds between the segments that are due to planned restarts.
    """

    def __init__(self, basis: Basis, undone: Counter[Vote]) -> None:
        self.segments = Counter[Segment]()
        self.planned_downtime = 0.0
        self._basis = basis
        self._undone = undone
        self._highest_steps: dict[int, int] = {}  # each replica's highest training step so far
        self._failed_steps: dict[int, int] = {}  # likewise, but only of the attempts that a failure has ended

    def add_session(self, session: SessionLedger, window: Window, is_live: bool, planned: PlannedRestarts) -> None:
        """Adds the segments of the run's next job. `is_live` says that the job is still running."""
        if self._basis == "commits":
            uptimes = self._add_with_commits(session, window, is_live, planned)
        else:
            uptimes = self._add_without_commits(session, window, is_live, planned)
        self.planned_downtime += planned.downtime(window, uptimes)

    def _add_with_commits(
        self, session: SessionLedger, window: Window, is_live: bool, planned: PlannedRestarts
    ) -> _Uptimes:
        uptimes: _Uptimes = {}
        shared = Counter[_TimedVote]()  # what replicas share is cut only once, which speeds up long runs
        covered_until: dict[int, float] = {}  # by replica
        for key, attempt in sorted(session.attempts.items()):
            up_since = attempt.up_since(uses_torchft=True)
            if up_since is None:
                continue
            start = max(up_since, covered_until.get(attempt.replica, window.start))
            votes = sorted(attempt.final_votes, key=attrgetter("commits.ended"))
            ends = (vote.commits.ended for vote in votes)
            *starts, last_end = accumulate(ends, max, initial=start)  # each vote's work begins where the last has ended
            shared.update(
                (at, vote, vote in attempt.left_out, vote is votes[0]) for at, vote in zip(starts, votes, strict=True)
            )

            end = _end(attempt, session)
            is_kept = attempt.succeeded or (is_live and attempt.end is None)
            interval = max((vote.commits.lost or 1 for vote in votes[-2:]), default=0)
            after_last_vote = Segment(last_end, end, float(is_kept), interval, weight=0)
            if planned.has_ended(attempt):
                after_last_vote = after_last_vote.discarded_as_planned()
            if clipped := _clip(after_last_vote, window.start, window.end):
                self.segments[clipped] += 1
            covered_until[attempt.replica] = max(last_end, end)
            uptimes[key] = Window(start, covered_until[attempt.replica])

        for (start, vote, is_left_out, is_first), count in shared.items():
            for segment in _of_vote(start, vote, self._undone[vote], is_left_out, is_first):
                if clipped := _clip(segment, start, window.end):
                    if planned.has_failed_vote(clipped):
                        clipped = clipped.discarded_as_planned()._replace(has_failed=False)
                    elif planned.has_discarded(vote):
                        clipped = clipped.discarded_as_planned()
                    self.segments[clipped] += count
        return uptimes

    def _add_without_commits(
        self, session: SessionLedger, window: Window, is_live: bool, planned: PlannedRestarts
    ) -> _Uptimes:
        uptimes: _Uptimes = {}
        covered_until: dict[int, float] = {}  # by replica
        for key, attempt in sorted(session.attempts.items()):
            if self._basis == "progress":
                candidates = self._cut_at_samples(attempt, session)
            else:
                candidates = _from_time(attempt, session, is_running=is_live and attempt.end is None)
            if not candidates:
                continue
            if planned.has_ended(attempt):
                candidates[-1] = candidates[-1].discarded_as_planned()  # the time after its last report or checkpoint
            elif attempt.samples and not attempt.succeeded:
                _, reached = max(attempt.samples)
                self._failed_steps[attempt.replica] = max(reached, self._failed_steps.get(attempt.replica, -1))
            for segment in candidates:
                if clipped := _clip(segment, covered_until.get(attempt.replica, window.start), window.end):
                    self.segments[clipped] += 1
                    covered_until[attempt.replica] = clipped.end
            uptimes[key] = Window(candidates[0].start, covered_until.get(attempt.replica, candidates[0].start))
        return uptimes

    def _cut_at_samples(self, attempt: Attempt, session: SessionLedger) -> list[Segment]:
        """Returns the segments between an attempt's progress samples, and advances its replica's highest step."""
        if attempt.first is None:
            return []
        segments = []
        at = attempt.first
        end = _end(attempt, session)
        last_step = None
        for reported_at, step in sorted(attempt.samples):
            t = min(reported_at, end)  # a hung rank may wake while it is being stopped, which makes no hang useful
            highest = self._highest_steps.get(attempt.replica, -1)
            if last_step is not None and step < last_step:
                # The script has begun another training, which repeats nothing.
                last_step = 0
                highest = 0
                self._failed_steps.pop(attempt.replica, None)
            segment = _between_samples(at, t, last_step, step, highest, attempt.first_step)
            if step != last_step:
                # If only failures had ended attempts, no more than this would be repeated.
                failed_at = self._failed_steps.get(attempt.replica, -1)
                without_plans = _between_samples(at, t, last_step, step, failed_at, attempt.first_step)
                segment = segment._replace(planned=max(0.0, without_plans.fresh - segment.fresh))
            segments.append(segment)
            at = max(at, t)
            last_step = step
            self._highest_steps[attempt.replica] = max(highest, step)
        return [*segments, Segment(at, end, fresh=0.0)]


def _between_samples(
    start: float, end: float, last_step: int | None, step: int, highest: int, first_step: int | None
) -> Segment:
    """Returns the segment that leads from `last_step` to `step`. The steps up to `highest` are repeated work.

    An attempt's first sample has no `last_step`, and covers the steps from the attempt's `first_step` on.
    """
    if last_step is not None:
        before = last_step
    elif first_step is not None and first_step <= step:
        before = first_step - 1
    else:  # an earlier release has not recorded it, or it belongs to another training
        before = highest
    gained = step - before
    if gained <= 0:
        return Segment(start, end, fresh=0.0)
    new_steps = max(0, step - max(before, highest))
    units = 0.0 if last_step is None else float(gained)
    return Segment(start, end, new_steps / gained, units)


def _of_vote(start: float, vote: Vote, undone: int, is_left_out: bool, is_first: bool) -> Iterator[Segment]:
    """Yields the segments of a vote's first sync step and of its later ones. The last `undone` were rolled back."""
    commits = vote.commits
    interval = max(1, commits.lost)
    is_kept = commits.committed and undone < len(commits) and not is_left_out
    yield Segment(
        start,
        commits.began,
        fresh=float(is_kept),
        units=interval,
        weight=0 if is_first else interval,
        has_failed=vote.again or not commits.committed,
    )
    later = len(commits) - 1
    if later:
        yield Segment(
            commits.began,
            commits.ended,
            fresh=max(0.0, 1 - undone / later),
            units=later * interval,
            waited=commits.waited,
            weight=later * interval,
            is_batch=later > 1,
        )


def _from_time(attempt: Attempt, session: SessionLedger, is_running: bool) -> list[Segment]:
    """Returns the segments of an attempt that reports no steps. A failed one counts up to its last checkpoint."""
    started = first_activity(attempt, "time")
    assert started is not None
    end = _end(attempt, session)
    awaits_resume = attempt.jit_step is not None and not attempt.is_continued
    if attempt.succeeded or attempt.moved or is_running or awaits_resume:
        return [Segment(started, end, fresh=1.0)]
    saved_at = min(max(started, attempt.checkpointed_at or started), end)
    return [Segment(started, saved_at, fresh=1.0), Segment(saved_at, end, fresh=0.0)]


def _clip(segment: Segment, start: float, end: float) -> Segment | None:
    """Returns the part of a segment between `start` and `end`, or None if it is empty."""
    start = max(segment.start, start)
    end = min(segment.end, end)
    if end <= start:
        return None
    if start == segment.start and end == segment.end:
        return segment
    return segment._replace(start=start, end=end)


def first_activity(attempt: Attempt, basis: Basis) -> float | None:
    """Returns the time of the attempt's first progress, or its start if the program reports no progress."""
    return attempt.started if basis == "time" and attempt.first is None else attempt.first


def _end(attempt: Attempt, session: SessionLedger) -> float:
    return session.last if attempt.end is None else attempt.end
