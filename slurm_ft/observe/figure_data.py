"""Part of a split module."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

from slurm_ft.core.commits import Commits, Group, from_event, from_record, mean
from slurm_ft.core.events import Event, Kind, get_float, get_int, occurred_at
from slurm_ft.errors import UsageError
from slurm_ft.event_log import read
from slurm_ft.observe.incidents import Incident
from slurm_ft.observe.ledger import Attempt, Ledger, SessionLedger
from slurm_ft.paths import RunPaths

MAX_POINTS = 1000
"""Of a line: more cannot be seen at this width."""

Points = list[tuple[float, float]]
BREAK = (math.nan, math.nan)
Sample = tuple[float, float, float, int]
"""A time, a training step, its loss, and how many replicas' it is."""


@dataclass
class Run:
    """What the figures need of a run. `votes` are those of each session. torchft's own names for the replicas are in
    `members`, and in `donors` for each replica and attempt that got its state from a peer."""

    ledger: Ledger = field(default_factory=Ledger)
    votes: list[list[Group]] = field(default_factory=list)
    samples: dict[int, list[Sample]] = field(default_factory=lambda: defaultdict(list))
    quorums: list[tuple[float, int]] = field(default_factory=list)
    members: dict[str, int] = field(default_factory=dict)
    donors: dict[tuple[int, int], str] = field(default_factory=dict)
    _healed: set[int] = field(default_factory=set)
    """Replicas that have got a state since their last vote: the loss that they tell with the next is of another one."""

    def follow(self, events: Iterable[Event]) -> Iterator[Event]:
        """Take these events in, and hand them on."""
        for event in events:
            if event.kind is Kind.RUN_STARTED:
                self.votes.append([])
            elif event.kind is Kind.COMMITS and self.votes:
                self.votes[-1] += from_record(event)
            elif isinstance(event.replica, int) and self.votes:
                self._of_a_replica(event.replica, event)
            yield event

    def _of_a_replica(self, replica: int, event: Event) -> None:
        data, step, loss = event.data, get_int(event.data, "step"), get_float(event.data, "loss")
        attempt, quorum = get_int(data, "attempt") or 1, get_int(data, "quorum_id")
        if event.kind is Kind.COMMIT and step is not None:
            self._commit(replica, event, step, None if replica in self._healed else loss)
            self._healed.discard(replica)
        elif event.kind is Kind.PROGRESS and step is not None and loss is not None:
            self.samples[replica].append((event.t, step, loss, 1))
        elif event.kind is Kind.QUORUM and quorum is not None:
            self.quorums.append((occurred_at(event), quorum))
        elif event.kind is Kind.MEMBER:
            self.members[str(data.get("id"))] = replica
        elif event.kind is Kind.PHASE and data.get("phase") == "healed":
            self._healed.add(replica)
            self.donors |= {(replica, attempt): str(data["donor"])} if data.get("donor") else {}

    def _commit(self, replica: int, event: Event, step: int, loss: float | None) -> None:
        told = replace(from_event(event), loss=loss)  # or that of another state
        self.votes[-1].append(((replica,), told))


def read_run(paths: RunPaths) -> Run:
    """All that the figures need, in one reading of the log. Raises UsageError for a run that has not begun."""
    run = Run()
    run.ledger.take(run.follow(read(paths.events)))
    if not run.ledger.sessions:
        raise UsageError(f"run {paths.root.name} has not started: there is nothing to draw")
    return run


def participants(run: Run) -> Points:
    """How many replicas took part, against seconds since the start."""
    found: Points = []
    for session in run.ledger.sessions:
        last = session.last if session.last_progress is None else session.last_progress
        changes = Counter[float]()
        for begin, end in _spans(session):
            changes[begin] += 1
            changes[end] -= 1
        there, gap = 0, [BREAK] if found else []
        for t in sorted(t for t in changes if t <= last):
            found += gap if there == 0 else [(t, there)]
            there, gap = there + changes[t], []
            found.append((t, there))
        found += [(last, there)] if there else []
    began = run.ledger.began or 0.0
    return [(t - began, count) for t, count in found]


def _spans(session: SessionLedger) -> Iterator[tuple[float, float]]:
    """From when to when each replica took part, as often as it did. One that has ended well did so to the end."""
    told = {name: _committed(attempt) for name, attempt in session.attempts.items()}
    firsts = [(commits[0].first, commits[0].began) for commits in told.values() if commits]
    step, start = min(firsts, default=(0, 0.0))
    for name, attempt in session.attempts.items():
        end = math.inf if attempt.end is None or attempt.ended_well else attempt.end
        commits = told[name]
        if not firsts and attempt.first is not None:
            yield attempt.first, end
        if commits:
            together = commits[0].first == step and attempt.started < start  # those of the first step begin as one
            begin = start if together else commits[0].began
            for one, after in pairwise(commits):
                if after.first > one.last + 1:
                    yield begin, one.ended
                    begin = after.began
            yield begin, end


def _committed(attempt: Attempt) -> list[Commits]:
    return sorted((vote.commits for vote in attempt.votes if vote.commits.committed), key=attrgetter("ended"))


def losses(run: Run) -> Points:
    """The replicas' mean loss against the training step. Of steps that were done again the last time counts, unless a
    few replicas did them by themselves."""
    told = sorted(point for votes in run.votes for point in _means(votes))
    most = max((count for *_, count in told), default=0)
    found: Points = []
    for _, step, loss, count in told or next(iter(run.samples.values()), []):
        if found and found[-1][0] >= step and 2 * count < most:
            continue
        while found and found[-1][0] >= step:
            found.pop()
        found.append((step, loss if math.isfinite(loss) else math.nan))
    return found


def _means(votes: Iterable[Group]) -> Iterator[Sample]:
    """The mean losses of steps that were told as one. What a replica tells by itself after its repair is left out:
    among the others' means it would look like a jump."""
    alike: dict[int | None, dict[tuple[int, int], list[Group]]] = defaultdict(lambda: defaultdict(list))
    for replicas, told in votes:
        if told.committed and told.loss is not None:
            alike[told.quorum_id][told.first, told.last].append((replicas, told))
    for quorum in alike.values():
        counts = {steps: sum(len(replicas) for replicas, _ in groups) for steps, groups in quorum.items()}
        for steps, groups in quorum.items():
            if 2 * counts[steps] > max(counts.values()):
                train = next((told.train for _, told in groups if told.train), steps)
                loss = mean((told.loss, len(replicas)) for replicas, told in groups)
                yield groups[0][1].ended, sum(train) / 2, loss or 0.0, counts[steps]


def thin(points: Points, most: int = MAX_POINTS) -> Points:
    """At most about so many of these points, among them the lowest and the highest of each part."""
    size = max(1, math.ceil(4 * len(points) / most))
    if len(points) <= most:
        return points
    kept: Points = []
    for start in range(0, len(points), size):
        part = range(start, min(start + size, len(points)))
        ranked = sorted(part, key=lambda place: points[place][1])
        gaps = {place for place in part if math.isnan(points[place][1])}
        kept += [points[place] for place in sorted({part[0], ranked[0], ranked[-1], part[-1]} | gaps)]
    return kept


class Quorum(NamedTuple):
    """A quorum as seen from a failure: when it was seen first, in seconds since then, and how many committed in it."""

    began: float
    number: int
    replicas: int


@dataclass(frozen=True)
class Recovery:
    """One repair and what the others did meanwhile, from `start` to `end`. Times are in seconds since the failure."""

    incident: Incident
    start: float
    end: float
    commits: Mapping[int, list[float]]
    quorums: tuple[Quorum, ...]
    donor: int | None


def recovery(run: Run) -> Recovery:
    """A usual repair. Raises UsageError where nothing was repaired."""
    incident = _usual(run)
    start, end = _before(run, incident), 1.3 * _end(incident)
    near = [
        (replicas, told, [told.at(step)[0] - incident.failed for step in range(told.first, told.last + 1)])
        for votes in run.votes
        for replicas, told in votes
        if told.committed and incident.failed + start <= told.ended and told.began <= incident.failed + end
    ]
    commits: dict[int, list[float]] = defaultdict(list)
    seen, members = dict[int, float](), defaultdict[int, set[int]](set)
    for replicas, told, times in near:
        for replica in replicas:
            commits[replica] += [t for t in times if start <= t <= end]
        if told.quorum_id is not None:
            seen[told.quorum_id] = min(seen.get(told.quorum_id, math.inf), times[0])
            members[told.quorum_id] |= set(replicas)
    for t, quorum in run.quorums:  # it was there before its first commit
        if quorum in seen:
            seen[quorum] = min(seen[quorum], t - incident.failed)
    quorums = (Quorum(t, quorum, len(members[quorum])) for quorum, t in seen.items())
    return Recovery(incident, start, end, commits, tuple(sorted(quorums)), _donor(run, incident))


def _usual(run: Run) -> Incident:
    """The repair that took the median time, of those in which a peer gave the state if there are any."""
    healed = [one for one in run.ledger.incidents.all if one.replica >= 0 and one.outcome == "healed" and _end(one)]
    ranked = sorted([one for one in healed if _donor(run, one) is not None] or healed, key=_end)
    if not ranked:
        raise UsageError("no replica of this run was lost and repaired: there is no recovery to draw")
    return ranked[len(ranked) // 2]


def _before(run: Run, incident: Incident) -> float:
    """Where the time line begins: before the last commit that came before the failure, if that is not long ago."""
    ends = (told.ended - incident.failed for votes in run.votes for _, told in votes if told.committed)
    return 1.2 * min(max((t for t in ends if -_end(incident) < t < 0), default=0.0), -0.3 * _end(incident))


def _end(incident: Incident) -> float:
    """Seconds after which a replica had got on again; 0 where that is not known."""
    return incident.repaired_after or 0.0


def _donor(run: Run, incident: Incident) -> int | None:
    """Who gave the replica its state."""
    return run.members.get(run.donors.get((incident.replica, incident.relaunched_attempt or 0), ""))
