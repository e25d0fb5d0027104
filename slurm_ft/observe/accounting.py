"""Matches a run's job steps with Slurm's accounting records (sacct).

Job steps are matched by name: `sft-r2-s1` is the first job step of replica 2. Some differences are expected:

- In-place restarts do not appear in sacct, because the job step continues.
- The derived exit code is the highest of all job steps, including replaced ones. It can be nonzero for a run that
  recovered and succeeded.
- Requeued jobs reuse job step names. These are matched in order of their start times.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from slurm_ft.core.events import Event, Kind
from slurm_ft.errors import TryAgain, UsageError
from slurm_ft.observe import text
from slurm_ft.observe.incidents import Incident
from slurm_ft.observe.shared_runs import array_of
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.slurm.states import ExitCode, JobPhase
from slurm_ft.slurm.views import AccountRow, NoAccounting, Unreachable

NAME = re.compile(r"sft-r([0-9]+)-s([0-9]+)")
NO_SACCT = "run `slurm-ft report` without --sacct"
COLUMNS = ("JOB_STEP", "NAME", "STATE", "EXIT", "HOSTS", "SECONDS", "MAXRSS", "SLURM-FT")


@dataclass(frozen=True)
class AccountedStep:
    """One job step from the event log, with its sacct record in `row` if there is one."""

    job_id: str
    replica: int
    hosts: tuple[str, ...]
    launched: float
    ended: str
    incidents: tuple[Incident, ...]
    row: AccountRow | None
    name: str

    @property
    def description(self) -> str:
        """The job step's incidents, or else how it exited."""
        recoveries = [
            f"{incident.label} {incident.cause_description}, {_outcome(incident)}" for incident in self.incidents
        ]
        return "; ".join(recoveries or [self.ended or "running"])


@dataclass(frozen=True)
class Accounts:
    """The result of matching. `others` holds the job steps that only sacct knows; `notes` explains the differences."""

    jobs: tuple[AccountRow, ...]
    steps: tuple[AccountedStep, ...]
    others: tuple[AccountRow, ...]
    notes: tuple[str, ...]


def job_ids(events: Iterable[Event]) -> list[str]:
    """Returns the distinct Slurm job IDs of a run, including those of joined jobs, oldest first."""
    starts = (event for event in events if event.kind in (Kind.RUN_STARTED, Kind.JOB_JOINED))
    ids = dict.fromkeys(job for job in map(_job_id, starts) if job and not job.startswith("L"))
    # The records of a shared run's array are those of all its tasks.
    return [job for job in ids if "_" not in job or array_of(job) not in ids]


def _job_id(event: Event) -> str:
    """Returns the ID that sacct shows, which for a joined task is like `100_1`."""
    return str(event.data.get("task") or event.data.get("job_id", ""))


def query(events: Sequence[Event], cluster: str = "", client: SlurmClient | None = None) -> list[AccountRow]:
    """Returns the sacct records of all jobs of a run.

    Raises:
        UsageError: The run had no Slurm job, or the cluster has accounting disabled.
        TryAgain: The accounting database did not respond.
    """
    jobs = job_ids(events)
    if not jobs:
        raise UsageError("this run had no Slurm job, so it has no accounting records", NO_SACCT)
    client = client or SlurmClient(cluster=cluster)
    records: list[AccountRow] = []
    for job in jobs:
        response = client.account(job)
        if isinstance(response, NoAccounting):
            raise UsageError(f"this cluster keeps no accounting: {response.reason}", NO_SACCT)
        if isinstance(response, Unreachable):
            raise TryAgain(f"Slurm's accounting database did not respond: {response.reason}", NO_SACCT)
        records += response
    return records


def reconcile(
    events: Sequence[Event], incidents: Sequence[Incident], rows: Sequence[AccountRow], code: int | None
) -> Accounts:
    """Matches sacct records with the run's job steps. `code` is the run's exit code, or None while it runs."""
    by_name: dict[tuple[str, str], list[AccountRow]] = defaultdict(list)
    logged = _steps(events, incidents)
    names = {step.name for step in logged}  # standby job steps on spare nodes do not match NAME
    sessions = {event.data.get("session") for event in events if event.kind is Kind.RUN_STARTED}
    for row in sorted(rows, key=lambda row: row.start or float("inf")):
        name, _, mesh = row.name.partition("@")
        if row.step and (NAME.fullmatch(name) or name in names) and (not mesh or mesh in sessions):
            by_name[row.job_id, name].append(row)
    steps = []
    for step in logged:
        records = by_name[step.job_id, step.name]
        steps.append(replace(step, row=records.pop(0) if records else None))
    jobs = tuple(row for row in rows if not row.step)
    others = tuple(row for records in by_name.values() for row in records)
    return Accounts(jobs, tuple(steps), others, tuple(_notes(jobs, steps, others, code)))


def _steps(events: Sequence[Event], incidents: Sequence[Incident]) -> list[AccountedStep]:
    job = ""
    joined: dict[str, str] = {}  # the ID of the joined job that has each node
    started = []
    ends: dict[tuple[str, int, int], str] = {}
    for event in events:
        if event.kind is Kind.RUN_STARTED:
            job = str(event.data.get("job_id", ""))
            joined.clear()
        elif event.kind is Kind.JOB_JOINED:
            joined |= dict.fromkeys(_hosts(event), _job_id(event))
        elif event.replica is not None and event.kind is Kind.STEP_LAUNCHED:
            owner = next((joined[host] for host in _hosts(event) if host in joined), job)
            started.append((job, owner, event))
            ends.pop((job, event.replica, _number(event)), None)
        elif event.replica is not None and event.kind is Kind.STEP_EXITED:
            code = event.data.get("code")
            ends[job, event.replica, _number(event)] = "exited 0" if code == 0 else str(event.data.get("what", ""))
    steps = []
    for position, (job, owner, event) in enumerate(started):
        assert event.replica is not None
        later = (other.t for _, _, other in started[position + 1 :] if other.replica == event.replica)
        until = next(later, float("inf"))
        during = [i for i in incidents if i.replica == event.replica and event.t <= i.failed < until]
        ended = ends.get((job, event.replica, _number(event)), "")
        name = str(event.data.get("name") or f"sft-r{event.replica}-s{_number(event)}")
        steps.append(AccountedStep(owner, event.replica, _hosts(event), event.t, ended, tuple(during), None, name))
    return steps


def _hosts(event: Event) -> tuple[str, ...]:
    return tuple(str(host) for host in event.data.get("hosts") or ())


def _number(event: Event) -> int:
    value = event.data.get("step")
    return value if isinstance(value, int) else 0


def _outcome(incident: Incident) -> str:
    if incident.recovered_in:
        return incident.outcome_description
    return f"recovered {incident.restart_description}".strip() if incident.outcome == "healed" else incident.outcome


# --- notes -------------------------------------------------------------------------------------------------------


def _notes(
    jobs: Sequence[AccountRow], steps: Sequence[AccountedStep], others: Sequence[AccountRow], code: int | None
) -> Iterable[str]:
    for job in jobs:
        yield from _derived(job, steps, code)
    in_place = sum(1 for step in steps for incident in step.incidents if "in place" in incident.restart_level)
    if in_place:
        failures = text.plural(in_place, "failure")
        yield f"{failures} recovered in place: sacct does not show in-place restarts, because the job step continues"
    if missing := [step.name for step in steps if step.row is None]:
        known = {job.job_id for job in jobs}
        reason = (
            "the accounting lags by a few seconds"
            if {s.job_id for s in steps} <= known
            else "the job has no record yet"
        )
        yield f"no sacct record for {', '.join(missing)}: {reason}, or the job step never started"
    for row in others:
        yield f"job step {row.id} ({row.name}) is in sacct but not in the run's event log"
    for step in steps:
        if step.row is not None and step.ended and step.row.state.state.phase is JobPhase.RUNNING:
            yield f"job step {step.row.id} has exited, but sacct shows it as running: the accounting lags"
    if any(job.state.raw.upper().startswith("REQUEUED") for job in jobs):
        yield "the job was requeued: it has one record for each time it ran"


def _derived(job: AccountRow, steps: Sequence[AccountedStep], code: int | None) -> Iterable[str]:
    """Explains a nonzero derived exit code of a job whose run succeeded."""
    derived = job.derived
    if derived is None or derived == ExitCode(0, 0) or code != 0:
        return
    rows = [(step, step.row) for step in steps if step.row is not None]
    bad = [(step, row) for step, row in rows if row.job_id == job.job_id and row.exit_code == derived]
    summary = (
        f"job {job.job_id} has the derived exit code {derived.pair} ({derived.description}), but the run succeeded"
    )
    why = "Slurm reports the highest exit code of all job steps, including replaced ones"
    if bad:
        step, row = bad[0]
        named = f"job step {row.id} ({step.name}), {step.description}"
        yield f"{summary}: the code comes from {named}. {why}; the job's exit code shows the run's result"
    else:
        yield f"{summary}: {why}"


# --- text and JSON -----------------------------------------------------------------------------------------------


def lines(accounts: Accounts) -> list[str]:
    """Formats the accounting section of the report."""
    output = ["", "Slurm's accounting:"]
    for job in accounts.jobs:
        code = job.exit_code.pair if job.exit_code else "-"
        derived = job.derived.pair if job.derived else "-"
        output.append(
            f"  job {job.job_id}  {job.state.raw}  exit code {code}  derived {derived}  {job.nodelist or '-'}"
            f"  {text.short(float(job.elapsed))}"
        )
    output += ["", *text.table(COLUMNS, map(_cells, accounts.steps), ("SECONDS", "MAXRSS"))]
    output += [f"note: {text.clean(note)}" for note in accounts.notes]
    return output


def _cells(step: AccountedStep) -> list[str]:
    row = step.row
    if row is None:
        return ["-", step.name, "-", "-", ",".join(step.hosts), "-", "-", step.description]
    code = row.exit_code.pair if row.exit_code else "-"
    memory = "-" if row.memory is None else f"{row.memory}M"
    return [row.id, step.name, row.state.raw, code, row.nodelist, str(row.elapsed), memory, step.description]


def to_json(accounts: Accounts) -> dict[str, Any]:
    """Returns the `accounting` key of `slurm-ft report --sacct --json`."""
    return {
        "jobs": [_row_json(row) for row in accounts.jobs],
        "steps": [
            {
                "job_id": step.job_id,
                "name": step.name,
                "replica": step.replica,
                "hosts": list(step.hosts),
                "launched": text.iso(step.launched),
                "ended": step.ended,
                "incidents": [f"{incident.label} {incident.cause}" for incident in step.incidents],
                "slurm": None if step.row is None else _row_json(step.row),
            }
            for step in accounts.steps
        ],
        "others": [_row_json(row) for row in accounts.others],
        "notes": list(accounts.notes),
    }


def _row_json(row: AccountRow) -> dict[str, Any]:
    return {
        "id": row.id,
        "name": row.name,
        "state": row.state.state.name,
        "cancelled_by": row.state.cancelled_by,
        "exit_code": row.exit_code.pair if row.exit_code else None,
        "derived_exit_code": row.derived.pair if row.derived else None,
        "nodelist": row.nodelist,
        "start": text.iso(row.start),
        "end": text.iso(row.end),
        "elapsed": row.elapsed,
        "max_rss_mib": row.memory,
    }
