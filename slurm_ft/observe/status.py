"""The status of a run, as data, table and JSON.

The status comes from `state.json`, which the controller rewrites at most once per second, or from the event log if that
file is missing or damaged. Any field may be missing; unknown values are shown as `-`.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from slurm_ft.core import divergence, nonfinite, progress_text, rollbacks
from slurm_ft.core.decide import decide, explain, explain_mesh
from slurm_ft.core.events import get_float, get_int, get_number
from slurm_ft.core.roles import role_of
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import FINAL, RANKS_RUN, Replica, State
from slurm_ft.errors import EXIT_FAILED, EXIT_LAUNCH, EXIT_PERMANENT, EXIT_TRY_AGAIN, RunFolderError, UsageError
from slurm_ft.observe import joined_jobs, text
from slurm_ft.observe.joined_jobs import JoinedJobRow
from slurm_ft.observe.ledger import Ledger
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.reasons import explain_pending
from slurm_ft.slurm.states import SlurmState
from slurm_ft.slurm.views import QueuedJob
from slurm_ft.util.files import read_json

COLUMNS = ("REPLICA", "STATE", "HOSTS", "TRAIN_STEP", "ATTEMPT", "RESTARTS", "COMMITTED", "LOSS", "REASON")
RIGHT = (
    "REPLICA",
    "TRAIN_STEP",
    "ATTEMPT",
    "RESTARTS",
    "COMMITTED",
    "LOSS",
    "LOSS_STEP",
    "TOKENS",
    "QUORUM",
    "TIME",
)
TRAINING_COLUMNS = frozenset({"TRAIN_STEP", "COMMITTED", "LOSS", "LOSS_STEP", "TOKENS"})
JOB_COLUMNS = ("JOB", "STARTED", "WAITED", "ELAPSED", "RESTARTS", "END")
RECENT_JOBS = 5
STALE_SECONDS = 10.0
"""An older status indicates a problem, because a live controller writes `state.json` every second."""


@dataclass(frozen=True)
class ReplicaRow:
    """The status of one replica. Unknown values are None or empty.

    Attributes:
        id: The replica number, counting from 0.
        state: The replica's state, such as `LAUNCHING`, `TRAINING` or `DONE`.
        hosts: The replica's nodes.
        step: The last training step that it reported.
        attempt: The current attempt, counting from 1. Each start of the replica's ranks is an attempt.
        restarts: The number of restarts.
        committed: The number of sync steps (torchft steps) that it committed in the current job.
        loss: The last loss of the attempt that has reached `step`. May be NaN or infinite.
        tokens: The number of tokens that it has trained on.
        phase: The phase that rank 0 last reported, such as `train` or `checkpoint`.
        since: When it entered its current state, as a Unix time.
        reason: Why it is in this state, for display.
        quorum_id: The ID of its latest torchft quorum.
        loss_step: The training step that has produced `loss`.
        role: In a Monarch job, the name of its mesh. `step` and `loss` are then those of the program.
    """

    id: int
    state: str = "?"
    hosts: tuple[str, ...] = ()
    step: int | None = None
    attempt: int | None = None
    restarts: int | None = None
    committed: int | None = None
    loss: float | None = None
    tokens: int | None = None
    phase: str = ""
    since: float | None = None
    reason: str = ""
    quorum_id: int | None = None
    loss_step: int | None = None
    role: str = ""


@dataclass(frozen=True)
class JobRow:
    """The part of a run that took place in one job. Each start of a requeued job has its own row.

    Attributes:
        job_id: The job's ID.
        requeues: How often the job had been requeued before.
        started: When the run started in it, as a Unix time.
        elapsed: Seconds from then to its last update.
        waited: Seconds since the end of the previous job, or None in the first.
        restarts: The restarts of all replicas within the job.
        exit_code: The run's exit code, or None if the job runs or was killed.
        end_reason: Why the run ended there.
    """

    job_id: str
    requeues: int
    started: float
    elapsed: float
    waited: float | None
    restarts: int
    exit_code: int | None
    end_reason: str


class MissedJob(NamedTuple):
    """A job that was to continue a run, and has ended without starting it. `state` is None if Slurm lacks it."""

    job_id: str
    state: SlurmState | None
    was_requeued: bool


@dataclass(frozen=True)
class RunStatus:
    """The status of a run at one point in time.

    Attributes:
        t: When the status was last updated, as a Unix time. None if the run has not started.
        name: The run's name.
        job_id: The ID of the latest job.
        cluster: `slurm`, `kubernetes` or `local`.
        host: The head node, which runs the controller.
        started: When the run started, as a Unix time.
        ended: The run's exit code, or None if it has not ended.
        stop: Why the run is stopping or was stopped. Empty if no stop was requested.
        note: The controller's message for the headline of `slurm-ft status`.
        notes: Warnings about diverged weights, replicas that do not synchronize, stragglers, a high loss and
            non-finite gradients.
        weights_equal_at: The latest sync step at which the replicas' weights were verified to be equal.
        replicas: The status of each replica.
        stalls: Warnings that the run or a replica has stopped making progress.
        warnings: Untested versions and failed patches in the ranks. They do not make a run unhealthy.
        jobs: All jobs of the run. Empty in the result of `Run.status`, which does not read the history.
        queued: The job that the run waits for. Only set by the views that query Slurm.
        queue_error: Why that query has failed, if it has.
        never_ran: Whether that query shows that all submitted jobs have ended without starting the run.
        is_mesh: Whether the run is a mesh that its own program supervises. Only set together with `jobs`.
        missed: The job that was to continue the run, if the query for `queued` shows that it has not.
        joined_jobs: The further jobs that have joined the run, or were refused. Only set together with `jobs`.
        is_shared: Whether the tasks of a job array share the run. `job_id` is then the array's, and each of `jobs` is
            a time in which any task ran.
        is_deserted: Whether the query for `queued` shows that no task is left to continue a shared run.
    """

    t: float | None
    name: str = ""
    job_id: str = ""
    cluster: str = ""
    host: str = ""
    started: float | None = None
    ended: int | None = None
    stop: str = ""
    note: str = ""
    notes: tuple[str, ...] = ()
    weights_equal_at: int | None = None
    replicas: tuple[ReplicaRow, ...] = ()
    stalls: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    jobs: tuple[JobRow, ...] = ()
    queued: QueuedJob | None = None
    queue_error: str = ""
    never_ran: bool = False
    is_mesh: bool = False
    missed: MissedJob | None = None
    joined_jobs: tuple[JoinedJobRow, ...] = ()
    is_shared: bool = False
    is_deserted: bool = False

    @property
    def roles(self) -> tuple[str, ...]:
        """The role of each of `replicas` in a Monarch job; otherwise empty."""
        return tuple(row.role for row in self.replicas if row.role)

    @property
    def bad_loss(self) -> tuple[str, ...]:
        """One warning if the loss of an active replica is NaN or infinite; otherwise empty."""
        for row in self.replicas:
            is_active = row.state not in (State.FAILED, State.PARKED)
            if not is_active or row.loss is None or math.isfinite(row.loss):
                continue
            if len(self.replicas) > 1 and not row.role:
                return (f"the loss of replica {row.id} is {row.loss}",)
            return (f"the loss is {row.loss}",)
        return ()

    @property
    def problems(self) -> tuple[str, ...]:
        """All warnings that make a run unhealthy even though its ranks are running."""
        return *self.stalls, *self.bad_loss, *self.notes

    @property
    def restarts(self) -> int:
        """The total number of restarts of all replicas in the latest job."""
        return sum(row.restarts or 0 for row in self.replicas)

    @property
    def step(self) -> int | None:
        """The highest training step of any replica, or None if none has been reported."""
        return max((row.step for row in self.replicas if row.step is not None), default=None)

    def age(self, now: float) -> float | None:
        """Returns the seconds between the last update and the Unix time `now`, or None before the first update."""
        return None if self.t is None else max(0.0, now - self.t)

    def elapsed(self, now: float, alive: bool | None = None) -> float | None:
        """Computes how long the run has been running.

        Args:
            now: The current Unix time.
            alive: False if the run is known to have no live head.

        Returns:
            Seconds from the start to `now`, or to the last update if the run has ended or died. None before the start.
        """
        if self.started is None:
            return None
        finished = self.ended is not None or alive is False
        end = self.t if finished and self.t is not None else now
        return max(0.0, end - self.started)

    def state(self, alive: bool | None = None) -> str:
        """Summarizes the run's state in one word.

        Args:
            alive: False if the run is known to have no live head.

        Returns:
            `WAITING`, `RUNNING`, `STOPPING` or `DEAD`; after the end, `DONE`, `STOPPED` or `FAILED` with the exit code,
                as in `FAILED:1`.
        """
        if self.ended == 0:
            return "DONE:0"
        if self.ended is not None:
            was_stopped = self.stop and self.ended not in (EXIT_FAILED, EXIT_PERMANENT, EXIT_LAUNCH)
            return f"STOPPED:{self.ended}" if was_stopped else f"FAILED:{self.ended}"
        if self.started is None:
            return "WAITING"
        if alive is False:
            return "DEAD"
        return "STOPPING" if self.stop else "RUNNING"


def from_state(value: Mapping[str, Any]) -> RunStatus:
    """Builds a status from the contents of `state.json`."""
    return RunStatus(
        t=get_number(value, "t"),
        name=_text(value, "name"),
        job_id=_text(value, "job_id"),
        cluster=_text(value, "cluster"),
        host=_text(value, "head_host") or _text(value, "host"),
        started=get_number(value, "started"),
        ended=get_int(value, "ended"),
        stop=_text(value, "stop"),
        note=_text(value, "note"),
        notes=tuple(map(str, _list(value, "notes"))),
        warnings=tuple(map(str, _list(value, "warnings"))),
        stalls=tuple(map(str, _list(value, "stalls"))),
        weights_equal_at=get_int(value, "weights_equal_at"),
        replicas=tuple(_row(i, item) for i, item in enumerate(_list(value, "replicas"))),
    )


def _text(value: Mapping[str, Any], name: str) -> str:
    item = value.get(name)
    return "" if item is None else str(item)


def _list(value: Mapping[str, Any], name: str) -> list[Any]:
    item = value.get(name)
    return item if isinstance(item, list) else []


def _row(position: int, value: Any) -> ReplicaRow:
    if not isinstance(value, Mapping):
        return ReplicaRow(position)
    replica_id = get_int(value, "id")
    return ReplicaRow(
        id=position if replica_id is None else replica_id,
        state=_text(value, "state") or "?",
        hosts=tuple(map(str, _list(value, "hosts"))),
        step=get_int(value, "step"),
        attempt=get_int(value, "attempt"),
        restarts=get_int(value, "restarts"),
        committed=get_int(value, "committed"),
        loss=get_float(value, "loss"),
        tokens=get_int(value, "tokens"),
        phase=_text(value, "phase"),
        since=get_number(value, "since"),
        reason=_text(value, "reason"),
        quorum_id=get_int(value, "quorum_id"),
        loss_step=get_int(value, "loss_step"),
    )


def from_ledger(ledger: Ledger, now: float, policy: Policy | None = None) -> RunStatus:
    """Builds a status from the run's events."""
    reasons = explain_all(ledger, now, policy or Policy())
    status = RunStatus(
        t=ledger.last,
        name=_text(ledger.run_info, "name"),
        job_id=_text(ledger.run_info, "job_id"),
        cluster=_text(ledger.run_info, "cluster"),
        host=_text(ledger.run_info, "head_host"),
        started=ledger.began,
        ended=ledger.state.ended,
        stop=ledger.state.stop,
        notes=(*divergence.notes(ledger.state), *rollbacks.notes(ledger.state), *nonfinite.notes(ledger.state, now)),
        warnings=tuple(ledger.training.warnings.values()),
        stalls=progress_text.stall_notes(ledger.training, ledger.state, now),
        replicas=tuple(_row_of(r, ledger, reasons.get(r.id, "")) for r in ledger.state.replicas),
    )
    return with_jobs(with_roles(status, ledger.state.roles), ledger)


def with_roles(status: RunStatus, roles: Sequence[str]) -> RunStatus:
    return replace(status, replicas=tuple(replace(row, role=role_of(roles, row.id)) for row in status.replicas))


def with_jobs(status: RunStatus, ledger: Ledger) -> RunStatus:
    """Adds the run's jobs. The latest one has its figures from `status`, because the events lag."""
    jobs = []
    previous_end = None
    for session in ledger.sessions:
        is_open = session is ledger.sessions[-1] and session.ended is None
        end = max(session.last, status.t or 0.0) if is_open else session.last
        started = session.started if previous_end is None else session.held_since(previous_end)
        row = JobRow(
            job_id=session.job_id,
            requeues=session.requeues,
            started=started,
            elapsed=end - started,
            waited=None if previous_end is None else max(0.0, started - previous_end),
            restarts=status.restarts if session.restarts is None else session.restarts,
            exit_code=session.code,
            end_reason=session.end_reason,
        )
        jobs.append(row)
        previous_end = end
    joined = joined_jobs.keep_queued(joined_jobs.rows_of(ledger, status.t), status.joined_jobs)
    is_shared = bool(ledger.state.array) if ledger.sessions else status.is_shared
    return replace(status, jobs=tuple(jobs), joined_jobs=joined, is_mesh=ledger.state.is_mesh, is_shared=is_shared)


def _row_of(replica: Replica, ledger: Ledger, reason: str) -> ReplicaRow:
    progress = ledger.training.of(replica.id)
    return ReplicaRow(
        id=replica.id,
        state=str(replica.state),
        hosts=replica.hosts,
        step=progress.step,
        attempt=replica.attempt,
        restarts=len(replica.restarts),
        committed=len(progress.committed),
        loss=progress.loss,
        tokens=progress.tokens,
        phase=replica.phases.get(0, ""),
        since=replica.since,
        reason=reason,
        quorum_id=progress.quorum_id,
        loss_step=progress.loss_step,
    )


def explain_all(ledger: Ledger, now: float, policy: Policy) -> dict[int, str]:
    """Returns why each replica is in its state, using the controller's decision logic while the run is active."""
    if ledger.state.ended is not None:
        return {r.id: _final_reason(r, ledger.end_reason) for r in ledger.state.replicas}
    if ledger.state.is_mesh:
        return explain_mesh(ledger.state)
    reasons = explain(now, ledger.state, decide(now, ledger.state, policy)[1])
    return {
        n: progress_text.reason(ledger.training, ledger.state, ledger.state.replicas[n], message)
        for n, message in reasons.items()
    }


def _final_reason(replica: Replica, end_reason: str) -> str:
    if replica.state not in FINAL:
        reason = f"the run ended while it was {replica.state}"
        return f"{reason}: {end_reason}" if end_reason else reason
    if replica.why:
        return replica.why
    return "all ranks exited with code 0" if replica.state is State.DONE else "stopped"


def select(status: RunStatus, selector: str | None) -> RunStatus:
    """Keeps only the selected replicas. Raises UsageError if one of them does not exist."""
    if selector is None:
        return status
    wanted = text.selected(selector)
    missing = sorted(wanted - {row.id for row in status.replicas})
    if missing:
        valid = f"the replicas are 0 to {len(status.replicas) - 1}" if status.replicas else "it has not started"
        if selector.isdecimal():
            valid += (
                f". If you mean job {selector}, no run is known for it: it has not started one yet, or failed first. "
                f"See its log, by default slurm-{selector}.out"
            )
        raise UsageError(f"the run has no replica {missing[0]}", valid)
    return replace(status, replicas=tuple(row for row in status.replicas if row.id in wanted))


def shown_state(status: RunStatus, alive: bool | None) -> str:
    """Returns the state for display. Scripts rely on `RunStatus.state`, which describes the latest job that ran."""
    if status.queued is None:
        return "NEVER_RAN" if status.never_ran else status.state(alive)
    return "WAITING" if status.queued.state.state.running else "QUEUED"


def shown_rows(status: RunStatus, alive: bool | None = None) -> tuple[ReplicaRow, ...]:
    """Returns the rows for display. PARKED means being set aside while others train, which takes several replicas."""
    if status.is_mesh and status.state(alive) == "DEAD":
        return tuple(replace(row, reason="the mesh's program is gone") for row in status.replicas)
    is_parked_alone = [row.state for row in status.replicas] == [State.PARKED]
    return (replace(status.replicas[0], state="WAITING"),) if is_parked_alone else status.replicas


def total_elapsed(status: RunStatus, now: float, alive: bool | None = None) -> float | None:
    """Returns the seconds in all jobs, without the time between them."""
    if len(status.jobs) < 2:
        return status.elapsed(now, alive)
    *earlier, latest = status.jobs
    is_running = status.ended is None and alive is not False
    return sum(job.elapsed for job in earlier) + (now - latest.started if is_running else latest.elapsed)


def total_waited(status: RunStatus) -> float:
    return sum(job.waited or 0.0 for job in status.jobs)


def total_restarts(status: RunStatus) -> int:
    """Counts the restarts within all jobs, and one for each job after the first."""
    return status.restarts + sum(job.restarts + 1 for job in status.jobs[:-1])


def describe_queue(status: RunStatus) -> str:
    """Returns why the run's next job waits, or "" if it has none."""
    job = status.queued
    if job is None:
        expects_job = status.ended in (None, EXIT_TRY_AGAIN)
        if status.queue_error and expects_job:
            return f"cannot tell whether a job is queued: {status.queue_error}"
        return ""
    if job.state.state.running:
        return f"job {job.job_id} has its nodes, and has not started the run yet"
    why = "Slurm is cleaning up its last nodes" if job.state.is_ending else explain_pending(job.reason, job.job_id)
    start = text.utc_time(job.expected_start) if job.expected_start else "unknown"
    return f"job {job.job_id} is queued: {why}; expected start: {start}"


def describe_missed(status: RunStatus) -> str:
    """Returns what has become of the job that has not continued the run, or "" if there is none."""
    job = status.missed
    if job is None:
        return ""
    subject = f"job {job.job_id} was requeued, but" if job.was_requeued else f"job {job.job_id}"
    if job.state is None:  # it has most likely ended, but it may also be on another cluster, or hidden from this user
        return f"{subject} has not started the run, and Slurm does not list it"
    return f"{subject} ended as {job.state.name} before it started the run"


def describe_next_jobs(status: RunStatus) -> list[str]:
    """Returns what Slurm says of the jobs after the latest one that has run."""
    desertion = "no job of the run is left" if status.is_deserted else ""
    return [line for line in (describe_missed(status), describe_queue(status), desertion) if line]


def job_cells(status: RunStatus) -> list[list[str]]:
    """Returns the JOB_COLUMNS of each job, if there are several or another is queued."""
    rows = []
    for job in status.jobs:
        no_end = text.NOTHING if job is status.jobs[-1] else "not recorded"
        end = no_end if job.exit_code is None else f"exit code {job.exit_code}: {job.end_reason}"
        times = [text.utc_time(job.started), text.elapsed(job.waited), text.elapsed(job.elapsed)]
        rows.append([job.job_id, *times, str(job.restarts), end])
    return rows if len(rows) > 1 or status.queued else []


def job_lines(status: RunStatus, limit: int = RECENT_JOBS) -> list[str]:
    """Returns the tables of the last `limit` of `job_cells` and of the joined jobs, each after a blank line."""
    rows = job_cells(status)[-limit:]
    own = ["", *text.table(JOB_COLUMNS, rows, ("WAITED", "ELAPSED", "RESTARTS"))] if rows else []
    return own + joined_jobs.lines(status.joined_jobs, limit)


def headline(status: RunStatus, now: float, alive: bool | None = None) -> str:
    """Returns the summary line above the table."""
    parts = [status.name or "run"]
    job_id = status.queued.job_id if status.queued else status.job_id
    if job_id:
        parts.append(f"job {job_id}")
    parts.append(shown_state(status, alive))
    if status.started is not None:
        jobs = f" in {len(status.jobs)} jobs" if len(status.jobs) > 1 and not status.is_shared else ""
        parts.append(f"elapsed {text.elapsed(total_elapsed(status, now, alive))}{jobs}")
    parts.append(text.plural(total_restarts(status), "restart"))
    if status.is_shared and (counts := joined_jobs.describe_counts(status.joined_jobs)):
        parts.append(counts)
    age = status.age(now)
    if status.ended is None and age is not None and age > STALE_SECONDS:
        parts.append(f"no update for {age:.0f} s" if age < 600 else f"no update for {text.elapsed(age)}")
    if status.stop and status.ended is None:
        parts.append(status.stop)
    if status.note:
        parts.append(status.note)
    return text.clean("  ".join(parts))


def note_lines(status: RunStatus) -> list[str]:
    """Returns the warnings to print below the headline."""
    notes = [f"note: {text.clean(message)}" for message in status.problems]
    return notes + [f"warning: {text.clean(message)}" for message in status.warnings]


def values(row: ReplicaRow, now: float | None = None) -> dict[str, str]:
    """Returns all of a replica's cells by column name, including those that only `--format` shows."""
    since = None if row.since is None or now is None else max(0.0, now - row.since)
    return {
        "REPLICA": str(row.id),
        "STATE": row.state,
        "HOSTS": text.hostlist(row.hosts),
        "TRAIN_STEP": text.number(row.step, 0),
        "ATTEMPT": text.number(row.attempt, 0),
        "RESTARTS": text.number(row.restarts, 0),
        "COMMITTED": text.number(row.committed, 0),
        "LOSS": text.loss_text(row.loss),
        "LOSS_STEP": text.number(row.loss_step, 0),
        "REASON": row.reason or text.NOTHING,
        "TOKENS": text.number(row.tokens, 0),
        "PHASE": row.phase or text.NOTHING,
        "QUORUM": text.number(row.quorum_id, 0),
        "TIME": text.elapsed(since),
        "ROLE": row.role or text.NOTHING,
    }


def columns_for(status: RunStatus, columns: Sequence[str]) -> list[str]:
    """Drops the default columns that say nothing about this run, and adds the loss's step if that is an earlier one."""
    if status.roles:
        return role_columns(columns)
    rows = status.replicas
    unused = set()
    if len(rows) == 1:
        unused.add("REPLICA")
    if len(rows) <= 1 and not any(row.committed for row in rows):
        unused.add("COMMITTED")
    shown = [name for name in columns if name not in unused]
    if any(row.loss_step not in (None, row.step) for row in rows):
        shown.insert(shown.index("LOSS") + 1, "LOSS_STEP")
    return shown


def role_columns(columns: Sequence[str]) -> list[str]:
    """Returns the columns for a Monarch job. Its step and loss belong to no replica, and appear above the table."""
    first, *others = (name for name in columns if name not in TRAINING_COLUMNS)
    return [first, "ROLE", *others]


def table(
    rows: Iterable[ReplicaRow], now: float | None = None, columns: Sequence[str] = COLUMNS, header: bool = True
) -> list[str]:
    """Formats the replica table. Raises UsageError for an unknown column."""
    body = [text.cells(columns, values(row, now)) for row in rows]
    if not body:
        text.cells(columns, values(ReplicaRow(0)))  # only to check the columns' names
    return text.table(columns, body, RIGHT, header)


def color(state: str) -> str:
    """Returns the display color of a run or replica state: `good`, `warn` or `bad`."""
    if state in (State.FAILED, State.LOST, State.BROKEN) or state.startswith(("FAILED", "DEAD")):
        return "bad"
    if state in RANKS_RUN or state in (State.DONE, State.FINISHED) or state.startswith(("RUNNING", "DONE")):
        return "good"
    return "warn"


def to_json(status: RunStatus, now: float, alive: bool | None = None, folder: str = "") -> dict[str, Any]:
    """Returns the output of `slurm-ft status --json`, schema 1."""
    return {
        "schema": 1,
        "run": {
            "name": status.name,
            "folder": folder,
            "job_id": status.job_id,
            "cluster": status.cluster,
            "host": status.host,
            "state": status.state(alive).partition(":")[0],
            "started": text.iso(status.started),
            "elapsed": text.rounded(status.elapsed(now, alive)),
            "news_age": text.rounded(status.age(now)),  # seconds since the last update
            "exit_code": status.ended,
            "stop": status.stop,
            "restarts": status.restarts,
            "notes": list(status.problems),
            **({"warnings": list(status.warnings)} if status.warnings else {}),
            "weights_equal_at": status.weights_equal_at,
            **whole_run_json(status, now, alive),
            "jobs": jobs_json(status),
            **joined_jobs.to_json(status.joined_jobs),
        },
        "replicas": [row_json(row) for row in status.replicas],
    }


def whole_run_json(status: RunStatus, now: float, alive: bool | None) -> dict[str, Any]:
    queued = None
    if job := status.queued:
        queued = {"job_id": job.job_id, "reason": job.reason, "expected_start": text.iso(job.expected_start)}
    missed = {}
    if status.missed is not None:
        state = status.missed.state
        missed = {"missed_job": {"job_id": status.missed.job_id, "state": state.name if state else None}}
    return {
        "queued": queued,
        **missed,
        **({"queue_error": status.queue_error} if status.queue_error else {}),
        "total_elapsed": text.rounded(total_elapsed(status, now, alive)),
        "total_restarts": total_restarts(status),
        "total_waited": text.rounded(total_waited(status)),
    }


def jobs_json(status: RunStatus) -> list[dict[str, Any]]:
    return [
        vars(job)
        | {"started": text.iso(job.started), "elapsed": text.rounded(job.elapsed), "waited": text.rounded(job.waited)}
        for job in status.jobs
    ]


def row_json(row: ReplicaRow) -> dict[str, Any]:
    return {
        "replica": row.id,
        **({"role": row.role} if row.role else {}),
        "state": row.state,
        "hosts": list(row.hosts),
        "step": row.step,
        "attempt": row.attempt,
        "restarts": row.restarts,
        "committed": row.committed,
        "loss": text.finite(row.loss),
        "loss_step": row.loss_step,
        "tokens": row.tokens,
        "phase": row.phase,
        "since": text.iso(row.since),
        "quorum_id": row.quorum_id,
        "reason": row.reason,
    }


def with_newest(status: RunStatus, paths: RunPaths) -> RunStatus:
    """Updates a status with the progress in `state.json`, if that file is readable."""
    with contextlib.suppress(RunFolderError):
        return with_measured(status, from_state(read_json(paths.state)))
    return status


def with_measured(status: RunStatus, state: RunStatus) -> RunStatus:
    """Copies the timestamp, and each replica's training step, loss and tokens, from `state` where they are newer.

    In steady state, events are written only once a minute, so `state.json` is more recent. Values from a different
    attempt are ignored, and replica states always come from `status`.
    """
    rows = {row.id: row for row in state.replicas}
    newest = max((t for t in (status.t, state.t) if t is not None), default=None)
    return replace(status, t=newest, replicas=tuple(_newer(row, rows.get(row.id)) for row in status.replicas))


def _newer(row: ReplicaRow, other: ReplicaRow | None) -> ReplicaRow:
    if other is None or other.attempt != row.attempt:
        return row
    if other.step is None or other.step < (row.step or 0):
        return row
    return replace(row, step=other.step, loss=other.loss, loss_step=other.loss_step, tokens=other.tokens)
