"""Extracts the data series for figures from a run's event log."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import NamedTuple

from slurm_ft.core.commits import Group, from_event, from_record, mean
from slurm_ft.core.events import Event, Kind, get_float, get_int, occurred_at
from slurm_ft.core.phases import RESUMED
from slurm_ft.errors import UsageError
from slurm_ft.observe import participation
from slurm_ft.observe.incidents import Incident
from slurm_ft.observe.ledger import Ledger
from slurm_ft.run_folder.event_log import read
from slurm_ft.run_folder.paths import RunPaths

MAX_POINTS = 1000
"""The maximum number of points per line. More are not visible at the figure's width."""

Points = list[tuple[float, float]]
BREAK = (math.nan, math.nan)
Sample = tuple[float, float, float, int]
"""Time, training step, mean loss and the number of replicas in the mean."""


@dataclass
class PlottedRun:
    """The data of one run for figures.

    Attributes:
        votes: The votes of each session.
        members: Maps torchft replica IDs to replica numbers.
        donors: Maps (replica, attempt) to the torchft replica ID of the peer that it healed from.
    """

    ledger: Ledger = field(default_factory=Ledger)
    votes: list[list[Group]] = field(default_factory=list)
    samples: dict[int, list[Sample]] = field(default_factory=lambda: defaultdict(list))
    quorums: list[tuple[float, int]] = field(default_factory=list)
    members: dict[str, int] = field(default_factory=dict)
    donors: dict[tuple[int, int], str] = field(default_factory=dict)
    _healed: set[int] = field(default_factory=set)
    """Replicas that healed since their last vote. Their next loss was computed with the old weights and is dropped."""

    def follow(self, events: Iterable[Event]) -> Iterator[Event]:
        """Records each event and yields it unchanged."""
        for event in events:
            if event.kind is Kind.RUN_STARTED:
                self.votes.append([])
            elif event.kind is Kind.COMMITS and self.votes:
                self.votes[-1] += from_record(event)
            elif isinstance(event.replica, int) and self.votes:
                self._record_replica(event.replica, event)
            yield event

    def _record_replica(self, replica: int, event: Event) -> None:
        data = event.data
        step = get_int(event.data, "step")
        loss = get_float(event.data, "loss")
        attempt = get_int(data, "attempt") or 1
        quorum = get_int(data, "quorum_id")
        if event.kind is Kind.COMMIT and step is not None:
            self._commit(replica, event, step, None if replica in self._healed else loss)
            self._healed.discard(replica)
        elif event.kind is Kind.PROGRESS and step is not None and loss is not None:
            self.samples[replica].append((event.t, step, loss, 1))
        elif event.kind is Kind.QUORUM and quorum is not None:
            self.quorums.append((occurred_at(event), quorum))
        elif event.kind is Kind.MEMBER:
            self.members[str(data.get("id"))] = replica
        elif event.kind is Kind.PHASE and data.get("phase") in RESUMED:
            self._healed.add(replica)
            self.donors |= {(replica, attempt): str(data["donor"])} if data.get("donor") else {}

    def _commit(self, replica: int, event: Event, step: int, loss: float | None) -> None:
        batch = replace(from_event(event), loss=loss)
        self.votes[-1].append(((replica,), batch))


def read_run(paths: RunPaths) -> PlottedRun:
    """Reads the event log in one pass. Raises UsageError if the run has not started."""
    run = PlottedRun()
    run.ledger.take(run.follow(read(paths.events)))
    if not run.ledger.sessions:
        raise UsageError(f"run {paths.root.name} has not started: there is nothing to draw")
    return run


def participants(run: PlottedRun) -> Points:
    """Returns a step line of (seconds since the start, participating replicas), with a gap between jobs.

    Each job's line ends with its last progress, because its shutdown would look like a failure of all replicas.
    """
    changes = participation.participants(run.ledger)
    points: Points = []
    for session in run.ledger.sessions:
        last = session.last if session.last_progress is None else session.last_progress
        own = [(t, count) for t, count in changes if session.started <= t <= last]
        if own and points:
            points.append(BREAK)
        for (start, count), (end, _) in pairwise([*own, (last, 0)]):
            points += [(start, count), (end, count)]
    began = run.ledger.began or 0.0
    return [(t - began, count) for t, count in points]


def losses(run: PlottedRun) -> Points:
    """Returns (training step, mean loss) points.

    For repeated steps the last value wins, unless only a minority of the replicas repeated them.
    """
    means = sorted(point for votes in run.votes for point in _means(votes))
    max_count = max((count for *_, count in means), default=0)
    points: Points = []
    for _, step, loss, count in means or next(iter(run.samples.values()), []):
        if points and points[-1][0] >= step and 2 * count < max_count:
            continue
        while points and points[-1][0] >= step:
            points.pop()
        points.append((step, loss if math.isfinite(loss) else math.nan))
    return points


def _means(votes: Iterable[Group]) -> Iterator[Sample]:
    """Yields the mean loss of each batch of commits.

    Batches belong together if they begin at the same step: a failure or the run's end cuts them at different steps.
    Skips batches of only a few replicas, as just after a restart: among the means of all replicas they would be spikes.
    """
    by_quorum: dict[int | None, dict[int, list[Group]]] = defaultdict(lambda: defaultdict(list))
    for replicas, batch in votes:
        if batch.committed and batch.loss is not None:
            by_quorum[batch.quorum_id][batch.first].append((replicas, batch))
    for quorum in by_quorum.values():
        counts = {first: sum(len(replicas) for replicas, _ in groups) for first, groups in quorum.items()}
        for first, groups in quorum.items():
            if 2 * counts[first] > max(counts.values()):
                yield _mean_of(groups)


def _mean_of(groups: Sequence[Group]) -> Sample:
    """Returns the mean loss of batches that begin together, at the middle of the batch that most replicas share."""
    with_training_steps = [group for group in groups if group[1].train] or groups
    _, usual = max(with_training_steps, key=lambda group: len(group[0]))
    steps = usual.train or (usual.first, usual.last)
    loss = mean((batch.loss, len(replicas)) for replicas, batch in groups)
    count = sum(len(replicas) for replicas, _ in groups)
    return usual.ended, sum(steps) / 2, loss or 0.0, count


def thin(points: Points, limit: int = MAX_POINTS) -> Points:
    """Downsamples to about `limit` points, preserving gaps and each bucket's minimum and maximum."""
    size = max(1, math.ceil(4 * len(points) / limit))
    if len(points) <= limit:
        return points
    result: Points = []
    for start in range(0, len(points), size):
        bucket = range(start, min(start + size, len(points)))
        ranked = sorted(bucket, key=lambda index: points[index][1])
        gaps = {index for index in bucket if math.isnan(points[index][1])}
        result += [points[index] for index in sorted({bucket[0], ranked[0], ranked[-1], bucket[-1]} | gaps)]
    return result


class PlottedQuorum(NamedTuple):
    """One torchft quorum: its start in seconds since the failure, its ID, and how many replicas committed in it."""

    began: float
    number: int
    replicas: int


@dataclass(frozen=True)
class PlottedRecovery:
    """One recovery and all replicas' commits from `start` to `end`. Times are in seconds since the failure."""

    incident: Incident
    start: float
    end: float
    commits: Mapping[int, list[float]]
    quorums: tuple[PlottedQuorum, ...]
    donor: int | None


def recovery(run: PlottedRun) -> PlottedRecovery:
    """Returns a typical recovery of the run. Raises UsageError if there was none."""
    incident = _median_incident(run)
    start = _timeline_start(run, incident)
    end = 1.3 * _recovery_time(incident)
    near = [
        (replicas, batch, [batch.at(step)[0] - incident.failed for step in range(batch.first, batch.last + 1)])
        for votes in run.votes
        for replicas, batch in votes
        if batch.committed and incident.failed + start <= batch.ended and batch.began <= incident.failed + end
    ]
    commits: dict[int, list[float]] = defaultdict(list)
    seen = dict[int, float]()
    members = defaultdict[int, set[int]](set)
    for replicas, batch, times in near:
        for replica in replicas:
            commits[replica] += [t for t in times if start <= t <= end]
        if batch.quorum_id is not None:
            seen[batch.quorum_id] = min(seen.get(batch.quorum_id, math.inf), times[0])
            members[batch.quorum_id] |= set(replicas)
    for t, quorum in run.quorums:  # a quorum forms before its first commit
        if quorum in seen:
            seen[quorum] = min(seen[quorum], t - incident.failed)
    quorums = (PlottedQuorum(t, quorum, len(members[quorum])) for quorum, t in seen.items())
    return PlottedRecovery(incident, start, end, commits, tuple(sorted(quorums)), _donor(run, incident))


def _median_incident(run: PlottedRun) -> Incident:
    """Returns the incident with the median recovery time, among those that healed from a peer if there are any."""
    healed = [
        incident
        for incident in run.ledger.incidents.all
        if incident.replica >= 0 and incident.outcome == "healed" and _recovery_time(incident)
    ]
    ranked = sorted(
        [incident for incident in healed if _donor(run, incident) is not None] or healed, key=_recovery_time
    )
    if not ranked:
        raise UsageError("no replica of this run failed and recovered: there is no recovery to draw")
    return ranked[len(ranked) // 2]


def _timeline_start(run: PlottedRun, incident: Incident) -> float:
    """Returns the start of the timeline, which includes the last commit before the failure if it was recent."""
    ends = (batch.ended - incident.failed for votes in run.votes for _, batch in votes if batch.committed)
    return 1.2 * min(
        max((t for t in ends if -_recovery_time(incident) < t < 0), default=0.0), -0.3 * _recovery_time(incident)
    )


def _recovery_time(incident: Incident) -> float:
    """Returns the recovery time in seconds, or 0 if it is unknown."""
    return incident.recovery_seconds or 0.0


def _donor(run: PlottedRun, incident: Incident) -> int | None:
    """Returns the replica from which the failed replica healed."""
    return run.members.get(run.donors.get((incident.replica, incident.relaunched_attempt or 0), ""))
