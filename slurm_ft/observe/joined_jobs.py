"""The jobs that have joined a run, were refused or are waiting to join, as rows, table and JSON."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from slurm_ft.core.events import Event
from slurm_ft.core.ranges import to_ranges
from slurm_ft.core.state import RunState
from slurm_ft.observe import text
from slurm_ft.observe.holdings import Stay
from slurm_ft.observe.job_text import describe_refusal
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.sessions import SessionLedger
from slurm_ft.slurm.reasons import explain_pending
from slurm_ft.slurm.views import QueuedJob

COLUMNS = ("JOINED_JOB", "STATE", "HOSTS", "REPLICAS", "STARTED", "ELAPSED", "REASON")

JOINED = "JOINED"
LEAVING = "LEAVING"
LEFT = "LEFT"
LOST = "LOST"
ENDED = "ENDED"
REFUSED = "REFUSED"
SUBMITTED = "SUBMITTED"
QUEUED = "QUEUED"
STARTING = "STARTING"
IN_RUN = (JOINED, LEAVING)
AWAITED = (SUBMITTED, QUEUED, STARTING)


@dataclass(frozen=True)
class JoinedJobRow:
    """One stay of a job in a run that it does not own. A requeued job has a row for each.

    Attributes:
        job_id: The job's ID.
        state: `JOINED`, `LEAVING`, `LEFT`, `LOST`, `ENDED` (with the head's job), `REFUSED` or `QUEUED`. A job of
            `--replenish` is `SUBMITTED` until it joins, unless Slurm is known to have it in the queue. A job of a
            shared run is `STARTING` from getting its nodes until it joins.
        reason: Why it is in this state, for display.
        hosts: The nodes that it has given to the run.
        replicas: The replicas that it runs or, once it is gone, has run.
        nodes: How many nodes it holds.
        started: Since when it has held them for the run, as a Unix time.
        elapsed: Seconds from then to its end or the last update, or None if it has not joined.
        ends: Its time limit, as a Unix time.
        requeues: How often it had been requeued before.
    """

    job_id: str
    state: str
    reason: str = ""
    hosts: tuple[str, ...] = ()
    replicas: tuple[int, ...] = ()
    nodes: int = 0
    started: float | None = None
    elapsed: float | None = None
    ends: float | None = None
    requeues: int = 0


def rows_of(ledger: Ledger, updated: float | None = None) -> tuple[JoinedJobRow, ...]:
    """Returns the rows of all sessions, oldest first. `updated` is a time at which the latest was still running."""
    rows = []
    for session in ledger.sessions:
        is_open = session is ledger.sessions[-1] and session.ended is None
        end = max(session.last, updated or 0.0) if is_open else session.last
        state = ledger.state if is_open else None
        rows += [_of_stay(stay, session, end, state) for stay in session.holdings.stays.values()]
        rows += map(_of_refusal, session.holdings.refusals)
    rows.sort(key=lambda row: row.started or 0.0)
    has_appeared = {row.job_id for row in rows}
    submitted = (job for job in ledger.state.submissions.jobs if job not in has_appeared)
    return *rows, *(JoinedJobRow(job, SUBMITTED, "--replenish has submitted it") for job in submitted)


def _of_stay(stay: Stay, session: SessionLedger, end: float, state: RunState | None) -> JoinedJobRow:
    """`end` is the last moment of the stay's session, and `state` is None if that is over."""
    job = stay.job
    why = job.departure.why.partition(": ")[2] if job.departure else ""  # without the job's name
    row = JoinedJobRow(
        job_id=job.slurm_id,
        state=LOST if job.is_lost else LEFT,
        reason=why,
        hosts=job.hosts,
        replicas=tuple(sorted(stay.replicas)),
        nodes=stay.nodes,
        started=stay.started,
        elapsed=(job.left or end) - stay.started,
        ends=job.ends,
        requeues=job.restarts,
    )
    has_left_last = session.is_shared and session.ended is not None and job.departure is not None
    if job.left is not None or job.is_lost or has_left_last:
        return row
    if state is None:
        return replace(row, state=ENDED, reason=why or _why_ended(session))
    replicas = tuple(replica.id for replica in state.replicas if state.job_of(replica) is state.jobs.get(job.id, job))
    if job.departure is not None:
        return replace(row, state=LEAVING, replicas=replicas)
    limit = f"its time limit is at {text.utc_time(job.ends)}" if job.ends else ""
    return replace(row, state=JOINED, reason=limit, replicas=replicas)


def _why_ended(session: SessionLedger) -> str:
    if not session.is_shared:
        return "the run has ended in the head's job"
    return "it has ended without notice" if session.ended is None else "the run has ended"


def _of_refusal(event: Event) -> JoinedJobRow:
    return JoinedJobRow(str(event.data.get("job_id", "?")), REFUSED, describe_refusal(event.data), started=event.t)


def may_be_queued(rows: Sequence[JoinedJobRow]) -> list[str]:
    """Returns the Slurm jobs that were submitted for the run or have left it. Only Slurm knows if they will come."""
    states = {row.job_id: row.state for row in rows}  # the last row counts
    return [job for job, state in states.items() if state in (LEFT, LOST, ENDED, SUBMITTED) and is_slurm_job(job)]


def is_slurm_job(job_id: str) -> bool:
    return not job_id.startswith("L")


def with_queued(rows: Sequence[JoinedJobRow], queue: Mapping[str, QueuedJob]) -> tuple[JoinedJobRow, ...]:
    """Adds the jobs that wait in the queue, for their first stay or after a requeue. Drops those that never came."""
    listed = {job: queue[job] for job in may_be_queued(rows) if job in queue and not _has_ended(queue[job])}
    rows = [row for row in rows if row.state != SUBMITTED or row.job_id in listed]
    submitted = {row.job_id for row in rows if row.state == SUBMITTED}
    # An unrelated job may have got the ID of one that has left, so the state is not enough.
    own = (job for job in listed.values() if job.requeues or job.job_id in submitted)
    return keep_queued(rows, [of_queued(job) for job in own if not job.state.state.running])


def keep_queued(rows: Sequence[JoinedJobRow], queried: Sequence[JoinedJobRow]) -> tuple[JoinedJobRow, ...]:
    """Adds the waiting jobs among the rows of a query, unless they have joined since."""
    present = {row.job_id for row in rows if row.state in IN_RUN}
    queued = {row.job_id: row for row in queried if row.state in (QUEUED, STARTING) and row.job_id not in present}
    return *(row for row in rows if row.state != SUBMITTED or row.job_id not in queued), *queued.values()


def _has_ended(job: QueuedJob) -> bool:
    """A job that is being requeued is COMPLETING, which does not count."""
    return job.state.state.final or job.state.cancelled


def of_queued(job: QueuedJob) -> JoinedJobRow:
    why = "Slurm is cleaning up its last nodes" if job.state.is_ending else explain_pending(job.reason, job.job_id)
    start = f"; expected start: {text.utc_time(job.expected_start)}" if job.expected_start else ""
    return JoinedJobRow(job.job_id, QUEUED, f"{why}{start}", requeues=job.requeues)


def cells(rows: Sequence[JoinedJobRow]) -> list[list[str]]:
    """Returns the COLUMNS of each row."""
    return [
        [
            row.job_id,
            row.state,
            text.hostlist(row.hosts),
            to_ranges(row.replicas) or text.NOTHING,
            text.NOTHING if row.started is None else text.utc_time(row.started),
            text.elapsed(row.elapsed),
            row.reason or text.NOTHING,
        ]
        for row in rows
    ]


def lines(rows: Sequence[JoinedJobRow], recent: int) -> list[str]:
    """Returns a blank line and the table, if there are rows. Of the jobs that are gone, it has the `recent` ones."""
    gone = [row for row in rows if row.state not in (*IN_RUN, *AWAITED)]
    hidden = gone[: max(0, len(gone) - recent)]
    shown = [row for row in rows if row not in hidden]
    return ["", *text.table(COLUMNS, cells(shown), ("ELAPSED",))] if shown else []


def node_hours_lines(rows: Sequence[JoinedJobRow]) -> list[str]:
    hours = sum(row.nodes * (row.elapsed or 0.0) for row in rows) / 3600
    return [f"joined jobs held {hours:.2f} node hours"] if hours else []


def describe_counts(rows: Sequence[JoinedJobRow]) -> str:
    """Returns a text such as `3 jobs running, 1 queued`, or "" if there is no such job."""
    running = sum(row.state in (*IN_RUN, STARTING) for row in rows)
    queued = sum(row.state == QUEUED for row in rows)
    if not running:
        return f"{text.plural(queued, 'job')} queued" if queued else ""
    return f"{text.plural(running, 'job')} running" + (f", {queued} queued" if queued else "")


def summary_lines(rows: Sequence[JoinedJobRow], title: str) -> list[str]:
    """Returns one line on the jobs that are in the run or are waiting to join it, for views without the table."""
    current = [f"{row.job_id} ({row.state.lower()})" for row in rows if row.state in (*IN_RUN, *AWAITED)]
    return [f"{title}: {', '.join(current)}"] if current else []


def to_json(rows: Sequence[JoinedJobRow]) -> dict[str, Any]:
    """Returns the key `joined_jobs`, which only a run with such jobs has."""
    jobs = [
        vars(row) | {"started": text.iso(row.started), "elapsed": text.rounded(row.elapsed), "ends": text.iso(row.ends)}
        for row in rows
    ]
    return {"joined_jobs": jobs} if jobs else {}
