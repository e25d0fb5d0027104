"""Derives a run's records from its event log.

The log has each event once, however often the job was requeued or its head replaced. So the records are a function of
the log, and writing them again replaces them with the same.

A node is blamed only on evidence against it. The node of a crashed or hung rank is not blamed, because every bug has to
surface somewhere. Injected faults and the failures that accompany a stop, a preemption or the leave of a joined job are
left out. A joined job that is lost is an outage: Slurm may have killed it, so its silent nodes are not blamed.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from slurm_ft.core import known_errors
from slurm_ft.core.commits import join_records
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.job_state import JoinedJob
from slurm_ft.core.repeated_failures import PastFailure
from slurm_ft.core.root_cause import STOP_WINDOW
from slurm_ft.core.srun_errors import NODE_FAILURE
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.core.transitions import observe
from slurm_ft.node_records.record import (
    DAY,
    JOB_ID,
    MAX_FAILURES,
    MAX_GPUS_PER_NODE,
    NODE_CAUSES,
    Cause,
    NodeFailure,
    Record,
    is_node_name,
)
from slurm_ft.run_folder.event_log import Follower, fold_cached
from slurm_ft.run_folder.paths import RunPaths

INJECTION_WINDOW = 600.0
"""A failure within this many seconds of an injected fault is that fault, unless the ranks have restarted since."""
OUTAGE_WINDOW = 60.0
"""If most nodes of a job fail alike within this many seconds, the cause is not in the nodes."""
UNAVAILABLE = frozenset({Cause.NODE_LOST, Cause.HEALTH_CHECK})
CHANGES_NODES = frozenset(
    {Kind.HOST_REPLACED, Kind.JOB_JOINED, Kind.JOB_LEFT, Kind.REPLICA_VACATED, Kind.REPLICA_PLACED}
)
HOUR = 3600


@dataclass
class CountedFailure:
    """One failure at time `t`, which kept `idle_nodes` nodes from training until `until` (None: until now).

    `crash` is set while nothing but a rank's exit or a hang is known. `is_injected` findings are not recorded. One that
    `is_repeat` adds only its downtime. `is_moved`: a spare node has replaced the node of this crash to recover from it.
    """

    t: float
    cause: Cause
    node: str = ""
    idle_nodes: int = 0
    until: float | None = None
    crash: PastFailure | None = None
    is_injected: bool = False
    is_repeat: bool = False
    is_moved: bool = False


@dataclass
class Job:
    """What one session, the part of a run within one job, has seen of its nodes.

    Attributes:
        last: The time of the latest event.
        in_use: Maps each node of a replica to the time since which it is in use.
        used: The node, start and end of each earlier period of use.
        recovering: The latest failure of each replica that has not made progress since.
        unavailable: The finding of each lost or unhealthy node. Further attempts on it are no new failures.
        injected_at: When a fault was injected into each replica's current attempt.
        has_launched: An agent has started, so the srun options and the health check are known to work.
    """

    run: str
    job_id: str
    is_slurm: bool
    started: float
    last: float
    state: RunState = field(default_factory=RunState)
    node_count: int = 0
    in_use: dict[str, float] = field(default_factory=dict)
    used: list[tuple[str, float, float]] = field(default_factory=list)
    findings: list[CountedFailure] = field(default_factory=list)
    recovering: dict[int, CountedFailure] = field(default_factory=dict)
    unavailable: dict[str, CountedFailure] = field(default_factory=dict)
    injected_at: dict[int, float] = field(default_factory=dict)
    has_launched: bool = False

    def observe(self, event: Event) -> None:
        before = self.state
        self.state = observe(before, event)
        self.last = max(self.last, event.t)
        if event.kind is Kind.RUN_STARTED:  # again if the layout changes, which renumbers the replicas
            self.findings = [finding for finding in self.findings if finding.crash is None]
            self._track_use(event.t)
            self.node_count = len(self.in_use) + len(self.state.spares)
            return
        if event.kind in CHANGES_NODES:
            self._track_use(event.t)
            self.node_count = max(self.node_count, len(self.in_use) + len(self.state.spares))
            self._end_downtime_of_vacant(event.t)
        elif event.kind is Kind.JOB_LEAVING:
            self._excuse_job(self.state.jobs[event.data["job"]], event.t)
        elif event.kind is Kind.STOP_REQUESTED and not before.stop and not self.state.giving_up:
            self.findings = [found for found in self.findings if found.node or found.t < event.t - STOP_WINDOW]
        previous = before.replica_of(event)
        if before.stop or (previous is not None and before.departure_of(previous)):
            return

        if previous is not None:
            self._track_replica(previous, self.state.replicas[previous.id], event)
        for node, cause in self._evidence(previous, event):
            self._blame(node, cause, event)

    def _track_use(self, t: float) -> None:
        nodes = [node for replica in self.state.replicas for node in replica.hosts]
        self.used += [(node, self.in_use[node], t) for node in self.in_use.keys() - set(nodes)]
        self.in_use = {node: self.in_use.get(node, t) for node in nodes}

    def _end_downtime_of_vacant(self, t: float) -> None:
        """A replica without nodes keeps none from training."""
        for number in [number for number in self.recovering if self.state.replicas[number].is_vacant]:
            finding = self.recovering.pop(number)
            finding.until = finding.until or t

    def _excuse_job(self, job: JoinedJob, t: float) -> None:
        """Revises the findings that were only the first signs of a joined job's end."""
        replicas = [replica.id for replica in self.state.replicas if self.state.job_of(replica) is job]
        own = [self.recovering[number] for number in replicas if number in self.recovering]
        unexplained = [found for found in own if not found.node and found.until is None]
        if job.is_lost:
            self._turn_into_outage(job, unexplained)
        elif job.departure is not None and job.departure.is_signaled:
            self._drop([found for found in unexplained if found.t >= t - STOP_WINDOW])

    def _turn_into_outage(self, job: JoinedJob, unexplained: list[CountedFailure]) -> None:
        """Blames no node for the latest losses in a job that is lost as a whole."""
        since_join = (found for found in self.findings if found.t >= job.since)  # another job may have had its nodes
        lost = [found for found in since_join if found.cause is Cause.NODE_LOST and found.node in job.hosts]
        latest = max((found.t for found in (*lost, *unexplained)), default=0.0)
        for found in (*lost, *unexplained):
            if latest - found.t >= OUTAGE_WINDOW:
                continue
            self.unavailable.pop(found.node, None)
            found.cause = Cause.OUTAGE
            found.node = ""
            found.crash = None
            if not found.idle_nodes:  # a further node of a replica, whose failure has its own finding
                self._drop([found])

    def _drop(self, dropped: list[CountedFailure]) -> None:
        self.findings = [found for found in self.findings if not any(found is other for other in dropped)]

    def _track_replica(self, before: Replica, after: Replica, event: Event) -> None:
        finding = self.recovering.get(after.id)
        if after.failure is not None and after.failures > before.failures:
            is_same_recovery = after.failure.launch and finding is not None and finding.until is None
            if not is_same_recovery:
                self._add_failure(after, event)
        elif event.kind in (Kind.RANK_FAILED, Kind.HANG_LOCATED) and after.failure is not before.failure:
            if finding is not None and not finding.node:  # the cause has been revised
                self._drop([finding])
                self._add_failure(after, event)
        elif event.kind is Kind.INJECTED and not event.data.get("error"):
            self.injected_at[after.id] = event.t
        elif event.kind is Kind.AGENT_JOINED:
            self.has_launched = True
            self.unavailable.pop(str(event.data.get("host")), None)
        elif event.kind is Kind.HOST_REPLACED and not event.data.get("planned"):
            if finding is not None and finding.crash is not None and finding.crash.host == event.data["bad"]:
                finding.is_moved = True
        elif event.kind is Kind.RANKS_STARTED:
            self.injected_at.pop(after.id, None)
            if finding is not None and finding.until is None:  # final only if the program reports no progress
                finding.until = event.t
        elif event.kind is Kind.PROGRESSED and finding is not None:
            self.recovering.pop(after.id).until = event.t

    def _add_failure(self, replica: Replica, event: Event) -> None:
        failure = replica.failure
        assert failure is not None
        t = max(failure.t, self.started)
        if earlier := self.recovering.get(replica.id):
            earlier.until = earlier.until or t
        finding = CountedFailure(t, Cause.OUTAGE, idle_nodes=len(replica.hosts))
        was_just_injected = event.t - self.injected_at.get(replica.id, -math.inf) < INJECTION_WINDOW
        finding.is_injected = was_just_injected or event.data.get("injected") is True
        if failure.cause == known_errors.GPU or failure.nonfinite:
            finding.cause = Cause.NON_FINITE if failure.nonfinite else Cause.GPU_ERROR
            finding.node = failure.host
        elif not failure.launch and failure.cause not in known_errors.TRANSIENT:
            finding.cause = Cause.HANG if failure.hung else Cause.CRASH
            finding.crash = self.state.last_failure_of(replica.id)
        self.findings.append(finding)
        self.recovering[replica.id] = finding

    def _evidence(self, before: Replica | None, event: Event) -> Iterator[tuple[str, Cause]]:
        """Yields the nodes against which the event is evidence. `before` is its replica before the event."""
        node = str(event.data.get("host", ""))
        match event.kind:
            case Kind.HOST_UNFIT:
                yield node, Cause.HEALTH_CHECK
            case Kind.HOST_FIT:
                self.unavailable.pop(node, None)
            case Kind.HOST_SLOW if node not in self.state.replicas[0].hosts[:1]:  # rank 0 often has extra work
                yield node, Cause.STRAGGLER
            case Kind.HOST_REMOVED:
                yield node, Cause.NODE_LOST
            case Kind.AGENT_LOST if not event.data.get("exited"):
                yield node, Cause.NODE_LOST
            case Kind.STEP_EXITED:
                yield from ((name, Cause.NODE_LOST) for name in NODE_FAILURE.findall(str(event.data.get("what", ""))))
            case Kind.HOST_REPLACED if before is not None and before.state is State.PARKED:
                pass  # the node was judged when it failed, perhaps in another replica
            case Kind.HOST_REPLACED if before is not None and event.data["bad"] in before.suspects:
                yield str(event.data["bad"]), Cause.NODE_LOST
            case Kind.PARKED if before is not None:
                yield from ((name, Cause.NODE_LOST) for name in before.suspects)

    def _blame(self, node: str, cause: Cause, event: Event) -> None:
        """Makes the node the cause of its replica's failure, for which a rank elsewhere may have died first."""
        current = self.recovering.get(event.replica) if event.replica is not None else None
        if current is not None and (current.until is not None or cause is Cause.STRAGGLER):
            current = None
        known = self.unavailable.get(node)
        if known is not None and known.idle_nodes:
            return

        if current is not None and current.node in ("", node):
            if known is not None:  # Slurm has removed the node before the replica failed
                self._drop([known])
            if not current.node:
                current.node = node
                current.cause = known.cause if known else cause
                current.crash = None
            finding = current
        elif known is None:
            finding = CountedFailure(event.t, cause, node, is_injected=current is not None and current.is_injected)
            self.findings.append(finding)
        else:
            return
        if cause in UNAVAILABLE:
            self.unavailable[node] = finding

    # Judging the findings in hindsight

    def judged(self) -> Iterator[CountedFailure]:
        """Yields the findings to record. A later event can change the cause of an earlier one."""
        findings = [finding for finding in self.findings if not finding.is_injected]
        crashes: defaultdict[str, list[CountedFailure]] = defaultdict(list)
        unavailable = [finding for finding in findings if finding.cause in UNAVAILABLE]
        for finding in findings:
            if finding.crash is not None:
                crashes[finding.crash.signature].append(finding)
            elif finding.cause in UNAVAILABLE and not self.has_launched:
                yield replace(finding, cause=Cause.PROGRAM, node="")
            elif finding.cause in UNAVAILABLE and self._hit_most_nodes(finding, unavailable):
                yield replace(finding, cause=Cause.OUTAGE, node="")
            else:
                yield finding
        for same in crashes.values():
            yield from self._judged_crashes(same)

    def _hit_most_nodes(self, finding: CountedFailure, unavailable: list[CountedFailure]) -> bool:
        half = max(1, self.node_count // 2)
        nodes = (other.node for other in unavailable if abs(other.t - finding.t) < OUTAGE_WINDOW)
        return len(unavailable) > half and len(set(nodes)) > half

    def _judged_crashes(self, same: list[CountedFailure]) -> Iterator[CountedFailure]:
        """Judges the crashes that have one signature."""
        node, *other_nodes = {finding.crash.host for finding in same if finding.crash}
        repeats_on_one_node = len(same) > 1 and not other_nodes
        lacks_memory = any(finding.crash.lacks_memory for finding in same if finding.crash)
        if repeats_on_one_node and not lacks_memory and same[-1].is_moved and self._is_cured(same[-1]):
            for finding in same:
                yield replace(finding, cause=Cause.REPEATED_CRASH, node=node, is_repeat=finding is not same[0])
        else:
            for finding in same:
                yield finding if self._is_cured(finding) else replace(finding, cause=Cause.PROGRAM)

    def _is_cured(self, finding: CountedFailure) -> bool:
        crash = finding.crash
        assert crash is not None
        replica = self.state.replicas[crash.replica]
        has_finished = replica.has_finished and replica.id not in self.state.left
        return has_finished or self.state.has_overcome(crash)

    # Dividing them into days

    def records(self, gpus: int, now: float = 0.0) -> list[Record]:
        """Returns one record for each day. A job that has not ended lasts until `now`, or until its latest event."""
        end = self.last if self.state.ended is not None else max(self.last, now)
        findings = list(self.judged())
        periods = [*self.used, *((node, since, end) for node, since in self.in_use.items())]
        records = []
        for day in range(int(self.started // DAY), int(end // DAY) + 1):
            first = max(int(self.started), day * DAY)
            last = min(math.ceil(end), (day + 1) * DAY)
            usage = _usage(periods, first, last)
            today = [finding for finding in findings if finding.t // DAY == day]
            failures = _failures(today, end, max_lost=DAY * sum(map(len, usage)))
            job_id = self.job_id if JOB_ID.fullmatch(self.job_id) else ""
            records.append(Record(self.run, job_id, first, last, min(gpus, MAX_GPUS_PER_NODE), usage, failures))
        return records


def _usage(periods: list[tuple[str, float, float]], first: int, last: int) -> dict[tuple[str, ...], int]:
    seconds: defaultdict[str, float] = defaultdict(float)
    for node, start, end in periods:
        if is_node_name(node) and start <= last and end >= first:
            seconds[node] += min(end, last) - max(start, first)
    groups: defaultdict[int, list[str]] = defaultdict(list)
    for node in sorted(seconds):
        groups[round(seconds[node])].append(node)
    return {tuple(nodes): duration for duration, nodes in groups.items()}


def _failures(findings: list[CountedFailure], end: float, max_lost: int) -> tuple[NodeFailure, ...]:
    """Merges the findings of one day by node, cause and hour, within the limits of a record."""
    times = Counter[tuple[str, Cause, int]]()
    lost = Counter[tuple[str, Cause, int]]()
    latest = {}
    for finding in sorted(findings, key=lambda finding: finding.t):
        if finding.cause in NODE_CAUSES and not is_node_name(finding.node):
            continue
        key = finding.node, finding.cause, int(finding.t // HOUR)
        downtime = min(round(finding.idle_nodes * max(0.0, (finding.until or end) - finding.t)), max_lost)
        max_lost -= downtime
        lost[key] += downtime
        times[key] += not finding.is_repeat
        latest[key] = int(finding.t)
    failures = (
        NodeFailure(key[0], key[1], min(max(1, times[key]), MAX_FAILURES), at, lost[key]) for key, at in latest.items()
    )
    return tuple(sorted(failures, key=lambda failure: not failure.node)[:MAX_FAILURES])


class RunFindings:
    """The jobs of a run, by session ID."""

    def __init__(self) -> None:
        self.jobs: dict[str, Job] = {}
        self._run = ""
        self._current: Job | None = None

    def catch_up(self, log: Follower) -> None:
        for event in join_records(log.stream()):
            self.observe(event)

    def observe(self, event: Event) -> None:
        if event.kind is Kind.RUN_STARTED:
            data = event.data
            session = str(data.get("session", event.t))
            self._run = self._run or hashlib.sha256(f"{session} {event.t}".encode()).hexdigest()[:16]
            job = Job(self._run, str(data.get("job_id", "")), data.get("cluster") == "slurm", event.t, event.t)
            self._current = self.jobs.setdefault(session, job)
        if self._current is not None:
            with contextlib.suppress(LookupError, ValueError, TypeError, AttributeError):  # a damaged line
                self._current.observe(event)


def read(paths: RunPaths) -> tuple[RunFindings, Follower]:
    """Returns the run's findings, and a follower positioned after the last event read."""
    return fold_cached(RunFindings(), paths.events, paths.node_findings)
