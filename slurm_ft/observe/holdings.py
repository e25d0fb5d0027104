"""Records which jobs have joined a session, and in which of them each replica has had its nodes."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from slurm_ft.core.events import Event, Kind, get_int, get_number
from slurm_ft.core.job_state import JoinedJob
from slurm_ft.core.state import RunState

MAY_MOVE_REPLICAS = frozenset(
    {
        Kind.RUN_STARTED,
        Kind.HOST_REPLACED,
        Kind.JOB_JOINED,
        Kind.JOB_LEAVING,
        Kind.JOB_LEFT,
        Kind.REPLICA_VACATED,
        Kind.REPLICA_PLACED,
    }
)
"""The events that can change a joined job, or the nodes of a replica."""
HEAD_JOB = ""


@dataclass
class Stay:
    """One stay of a joined job.

    Attributes:
        job: Its latest state.
        nodes: All nodes that it holds, including any that the run cannot use.
        started: Since when it has held them for the run, which includes its wait to be admitted.
        replicas: The replicas that it has had.
    """

    job: JoinedJob
    nodes: int
    started: float
    replicas: set[int] = field(default_factory=set)


class _Period(NamedTuple):
    """A time for which a replica lies in one `job`: a `JoinedJob.id`, HEAD_JOB, or None while it is vacant."""

    job: str | None
    start: float
    end: float = math.inf


class Holdings:
    """The nodes that a session has held besides those of the head's job, and the replicas that have had none.

    Attributes:
        stays: The joined jobs by `JoinedJob.id`, in the order of their arrival.
        refusals: The JOB_REFUSED events.
    """

    def __init__(self) -> None:
        self.stays: dict[str, Stay] = {}
        self.refusals: list[Event] = []
        self._periods: dict[int, list[_Period]] = defaultdict(list)  # by replica
        self._replica_size = 1

    def observe(self, event: Event, state: RunState) -> None:
        """Applies an event. `state` is the run after it."""
        if event.kind is Kind.JOB_REFUSED:
            self.refusals.append(event)
        elif event.kind in MAY_MOVE_REPLICAS:
            self._track_jobs(event, state)
            self._track_replicas(event.t, state)

    def _track_jobs(self, event: Event, state: RunState) -> None:
        job = state.jobs.get(str(event.data.get("job")))
        if job is None:
            return
        if event.kind is Kind.JOB_JOINED:
            nodes = get_int(event.data, "nodes") or len(job.hosts)
            self.stays[job.id] = Stay(job, nodes, event.t - (get_number(event.data, "age") or 0.0))
        self.stays[job.id].job = job

    def _track_replicas(self, t: float, state: RunState) -> None:
        for replica in state.replicas:
            self._replica_size = max(1, replica.size)
            job = None if replica.is_vacant else state.host_jobs.get(replica.hosts[0], HEAD_JOB)
            periods = self._periods[replica.id]
            if not periods:
                periods.append(_Period(job, -math.inf))
            elif periods[-1].job != job:
                periods[-1] = periods[-1]._replace(end=t)
                periods.append(_Period(job, t))
            if job:
                self.stays[job].replicas.add(replica.id)

    def begins_vacant(self, replica: int) -> bool:
        periods = self._periods.get(replica)
        return periods is not None and periods[0].job is None

    def vacant_seconds(self, replica: int, start: float, end: float) -> float:
        """Returns for how long between two times a replica has had no nodes."""
        vacancies = (period for period in self._periods.get(replica, ()) if period.job is None)
        return sum(_overlap(period.start, period.end, start, end) for period in vacancies)

    def idle_seconds(self, start: float, end: float) -> float:
        """Returns the time between `start` and `end` for which nodes of joined jobs have had no replica.

        The unit is replica-seconds: the nodes of one replica, for one second.
        """
        held = 0.0
        for stay in self.stays.values():
            held += stay.nodes / self._replica_size * _overlap(stay.started, stay.job.left or math.inf, start, end)
        used = sum(_overlap(period.start, period.end, start, end) for period in self._periods_in_joined_jobs())
        return max(0.0, held - used)

    def _periods_in_joined_jobs(self) -> Iterator[_Period]:
        return (period for periods in self._periods.values() for period in periods if period.job)


def _overlap(start: float, end: float, other_start: float, other_end: float) -> float:
    return max(0.0, min(end, other_end) - max(start, other_start))
