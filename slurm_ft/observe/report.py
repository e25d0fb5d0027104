"""The report of a run: final replica states, incidents, goodput and advice.

`compute` derives it from the event log; `lines` and `to_json` format it. Values that were not measured are omitted.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Any

from slurm_ft.core.checkpoints import Checkpoint
from slurm_ft.core.commits import Commits
from slurm_ft.core.divergence import sync_warnings
from slurm_ft.core.events import Event
from slurm_ft.core.progress import CommittedSteps
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import Failure, NonFinite, State
from slurm_ft.observe import joined_jobs, ledger, moves, results, rollbacks, runs, story, text, training, transfers
from slurm_ft.observe.advice import advise
from slurm_ft.observe.explain import failure_json, unhealthy_node_lines
from slurm_ft.observe.goodput import Goodput, measure
from slurm_ft.observe.incidents import COMM_ABORT, STAGES, VOTES, Incident
from slurm_ft.observe.jobs import with_queue
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.sessions import Attempt, SessionLedger
from slurm_ft.observe.status import (
    RIGHT,
    RunStatus,
    columns_for,
    from_ledger,
    headline,
    job_lines,
    jobs_json,
    note_lines,
    row_json,
    shown_rows,
    total_waited,
    values,
    whole_run_json,
    with_newest,
)
from slurm_ft.observe.training import Training
from slurm_ft.observe.transfers import Transfer
from slurm_ft.observe.work import Skipped
from slurm_ft.run_folder.paths import RunPaths

COLUMNS = ("REPLICA", "STATE", "HOSTS", "ATTEMPT", "RESTARTS", "TRAIN_STEP", "LOSS", "COMMITTED", "TOKENS")
REPLICA_KEYS = (
    "replica",
    "role",
    "state",
    "hosts",
    "attempt",
    "restarts",
    "step",
    "loss",
    "loss_step",
    "committed",
    "tokens",
    "reason",
)
SHARES = {
    "useful": "useful",
    "waiting": "waiting",
    "lost": "lost",
    "finished": "finished",
    "away": "down",
    "planned": "planned",
}
"""The parts of the goodput, with their display names."""
TIMES = ("possible", *SHARES, "stalled", "startup", "shutdown")


@dataclass(frozen=True)
class StepTotals:
    """Committed and attempted steps of a run.

    Attributes:
        committed: The number of steps that were committed.
        tried: The number of steps that were attempted.
        unit: `training` for training steps, or `torchft` for sync steps if the program reports no training step.
    """

    committed: int
    tried: int
    unit: str


@dataclass(frozen=True)
class Report:
    """The data behind `slurm-ft report`.

    Attributes:
        status: The run's status as of its last event.
        sessions: How many times the run was started, including each requeue and resume.
        incidents: The failures in all of the run's jobs, in the order of their detection.
        goodput: How the replicas' time was spent.
        tokens: The tokens that are in the model, from all replicas and jobs.
        steps: Committed and attempted steps, or None without torchft.
        failures: The number and first failure of each replica that failed permanently.
        end_reason: Why the run ended. Empty while it runs.
        advice: Up to three suggestions, the most useful first.
        unhealthy: The nodes that currently fail their health check, each with the check's message.
        past_stragglers: Descriptions of stragglers that recovered or were replaced. Current ones are in `status.notes`.
        damaged: The number of unreadable lines in the event log. Their events are missing from the report.
        checkpoints: The final checkpoint, or else the latest. Independent replicas have one each, by replica number.
        resumes: For each job that resumed the run, its ID and notes on where it started and what changed.
        transfers: The state transfers between replicas, with their bytes, rate and transport.
        out_of_sync: Whether the replicas have diverged weights or train separate models.
        has_diverged: Whether they have diverged weights, and were not healed.
        nonfinite: The nodes that had non-finite gradients in the latest job.
        skipped: The batches that failures kept from being trained, or None without torchft.
        jit_checkpoints: The `jit_ended` event of each just-in-time checkpoint.
        moves: The `move_ended` event of each completed move to a spare node. Planned moves are not incidents.
        training: The step, the remaining time, the loss and the lost updates.
        rollbacks: The `rolled_back` event of each rollback.
        high_loss: The description of a rise of the loss that is still open, or "".
        failure_lines: The failures of the replicas in `failures`, for display.
    """

    status: RunStatus
    sessions: int
    incidents: tuple[Incident, ...]
    goodput: Goodput
    tokens: int
    steps: StepTotals | None
    failures: tuple[tuple[int, Failure], ...]
    end_reason: str
    advice: tuple[str, ...]
    unhealthy: Mapping[str, str]
    past_stragglers: tuple[str, ...] = ()
    damaged: int = 0
    checkpoints: Mapping[int, Checkpoint] = field(default_factory=dict)
    resumes: tuple[tuple[str, tuple[str, ...]], ...] = ()
    transfers: tuple[Transfer, ...] = ()
    out_of_sync: bool = False
    has_diverged: bool = False
    nonfinite: tuple[NonFinite, ...] = ()
    skipped: Skipped | None = None
    jit_checkpoints: tuple[Event, ...] = ()
    moves: tuple[Event, ...] = ()
    training: Training = field(default_factory=Training)
    failure_lines: tuple[str, ...] = ()
    rollbacks: tuple[Event, ...] = ()
    high_loss: str = ""

    @property
    def was_interrupted(self) -> bool:
        """Whether a failure, a move or a new job has interrupted the training. Only then is goodput worth showing."""
        return self.training.has_failed or self._has_changed_nodes

    @property
    def has_planned_restarts(self) -> bool:
        """Whether a stop, a time limit, a move or a joined job has cost time, and the training has gone on."""
        return self.goodput.planned > 0 and self._has_changed_nodes

    @property
    def _has_changed_nodes(self) -> bool:
        was_joined = any(job.nodes for job in self.status.joined_jobs)
        return bool(self.moves) or self.sessions > 1 or was_joined

    @property
    def final_model(self) -> str | None:
        """The path of the final model, or None. If each replica has its own model, the first replica's."""
        return next((checkpoint.model for checkpoint in self.checkpoints.values() if checkpoint.model), None)


def of_run(paths: RunPaths, queries_slurm: bool = False) -> Report:
    """Computes the report of an active or finished run from its run folder."""
    history, log = ledger.read(paths)
    return of_ledger(history, paths, log.damaged, queries_slurm)


def of_ledger(ledger: Ledger, paths: RunPaths, damaged: int, queries_slurm: bool = False) -> Report:
    """Computes the report from a ledger that is already loaded. `damaged` counts the unreadable log lines."""
    computed = compute(ledger, runs.policy_of(paths)[0])
    status = runs.with_unlogged_end(runs.with_name(computed.status, paths), paths)
    if queries_slurm:
        status = with_queue(paths, status, time.time())
        computed = replace(computed, advice=tuple(advise(ledger, computed.goodput, status)))
    newest = with_newest(status, paths)
    # Only the summary uses state.json. The replicas' figures are those of the event log, as in earlier releases.
    current = newest if status.ended is None else replace(status, replicas=newest.replicas)
    return replace(computed, status=status, training=training.summarize(ledger, current), damaged=damaged)


def compute(ledger: Ledger, policy: Policy | None = None) -> Report:
    status = from_ledger(ledger, ledger.last or 0.0, policy)
    goodput = measure(ledger)
    incidents = tuple(ledger.incidents.all)
    earlier_warnings = (f"in an earlier job: {warning}" for warning in ledger.earlier_warnings)
    status = replace(status, warnings=(*earlier_warnings, *status.warnings))
    failed = [r for r in ledger.state.replicas if r.state is State.FAILED]
    firsts = [first for replica in failed for first in story.failures_of(replica.id, ledger)[:1]]
    return Report(
        status=status,
        sessions=len(ledger.sessions),
        incidents=incidents,
        goodput=goodput,
        tokens=ledger.work.tokens,
        steps=_steps(ledger.sessions),
        skipped=ledger.skipped,
        failures=tuple((first.replica, first.failure) for first in firsts if first.failure),
        failure_lines=tuple(line for replica in failed for line in story.given_up_lines(replica.id, ledger)),
        end_reason=ledger.end_reason,
        advice=tuple(advise(ledger, goodput, status)),
        out_of_sync=bool(sync_warnings(ledger.state)),
        has_diverged=ledger.state.has_diverged,
        nonfinite=tuple(ledger.state.nonfinite.values()),
        unhealthy=ledger.state.unhealthy_nodes,
        checkpoints=ledger.checkpoints.results(),
        resumes=tuple(
            (session.job_id, tuple(session.resume_notes)) for session in ledger.sessions if session.resume_notes
        ),
        moves=tuple(ledger.moves),
        rollbacks=tuple(ledger.rollbacks),
        high_loss=ledger.state.loss_rise.description if ledger.state.loss_rise else "",
        training=training.summarize(ledger, status),
        transfers=tuple(ledger.transfers.all),
        jit_checkpoints=tuple(ledger.jit.all),
        past_stragglers=tuple(host.description for host in ledger.state.slow.values() if host.until is not None),
    )


def _steps(sessions: Sequence[SessionLedger]) -> StepTotals | None:
    attempts = [attempt for session in sessions for attempt in session.attempts.values()]
    distinct_votes = {vote for attempt in attempts for vote in attempt.votes}
    votes = [vote.commits for vote in distinct_votes]
    if not votes:
        return None
    if any(commits.train for commits in votes):
        return _training_steps(attempts, votes, commits_every_step=sessions[-1].exact_data is not None)
    return _sync_steps(votes)


def _sync_steps(votes: Sequence[Commits]) -> StepTotals:
    committed = CommittedSteps()
    tried = CommittedSteps()
    for commits in sorted(votes, key=attrgetter("first")):
        tried.add(commits.first, commits.last)
        if commits.committed:
            committed.add(commits.first, commits.last)
    return StepTotals(len(committed), len(tried), "torchft")


def _training_steps(attempts: Sequence[Attempt], votes: Sequence[Commits], commits_every_step: bool) -> StepTotals:
    sampled = [step for attempt in attempts for _, step in attempt.samples]
    voted_on = [commits.train[1] for commits in votes if commits.train]
    reached = max(0, *sampled, *voted_on)
    committed = [commits for commits in votes if commits.committed]
    newest = max((commits.train[1] for commits in committed if commits.train), default=0)
    if commits_every_step:  # a script may report a step only after its commit, or not every step
        for commits in committed:
            newest = max(newest, min(reached, commits.last + 1))
    elif any(step == newest + 1 for attempt in attempts if attempt.succeeded for _, step in attempt.samples):
        newest += 1  # the script reports each step after its commit
    return StepTotals(newest, reached, "training")


def lines(report: Report, alive: bool | None = None) -> list[str]:
    """Formats the report as text. See `RunStatus.state` for `alive`."""
    status = report.status
    now = status.t or 0.0
    output = [headline(status, now, alive), *training.lines(_training(report, alive))]
    output += story.outcome_lines(status, report.end_reason)
    output += results.lines(report.checkpoints)
    output += note_lines(status)
    output += [f"straggler: {text.clean(message)}" for message in report.past_stragglers]
    output += [text.clean(node.description) for node in report.nonfinite if node.description not in status.notes]
    columns = columns_for(status, COLUMNS)
    rows = [text.cells(columns, values(row, now)) for row in shown_rows(status)]
    all_jobs = job_lines(status, limit=max(len(status.jobs), len(status.joined_jobs)))
    output += ["", *text.table(columns, rows, RIGHT), *all_jobs, ""]
    for job_id, notes in report.resumes:
        heading = f"at the start of job {text.clean(job_id)}:"  # it may have failed to resume
        output += [heading, *(f"  {text.clean(note)}" for note in notes), ""]
    output += _incident_section(with_shown_incidents(report, alive))
    output += rollbacks.lines(report.rollbacks)
    output += moves.lines(report.moves, status.roles)
    output += transfers.lines(report.transfers)
    output += results.jit_checkpoint_lines(report.jit_checkpoints, len(status.replicas) > 1)
    output += _goodput_lines(report)
    output += _time_lines(report)
    output += joined_jobs.node_hours_lines(status.joined_jobs)
    output += _skipped_lines(report)
    if protection := training.protection_lines(report.training):
        output += ["", *protection]
    output += report.failure_lines
    output += unhealthy_node_lines(report.unhealthy, report.status.cluster)
    if report.damaged:
        output += [
            "",
            f"{text.plural(report.damaged, 'line')} of events.jsonl cannot be read: the report is incomplete",
        ]
    if report.advice:
        output += ["", *(f"advice: {text.clean(message)}" for message in report.advice)]
    return output


def with_shown_incidents(report: Report, alive: bool | None) -> Report:
    is_dead = report.status.state(alive) == "DEAD"
    return replace(report, incidents=tuple(story.as_shown(incident, is_dead) for incident in report.incidents))


def _incident_section(report: Report) -> list[str]:
    has_several = len(report.status.replicas) > 1
    synchronized = has_several and report.goodput.basis == "commits"
    if report.status.is_mesh and not report.training.lost.exact:  # there may have been no survivor
        synchronized = False
    output = [f"incidents: {len(report.incidents)}"]
    for incident in report.incidents:
        output += incident_lines(incident, synchronized and incident.replica >= 0, has_several)
    return output


def _skipped_lines(report: Report) -> list[str]:
    skipped = report.skipped
    if skipped is None:
        return []
    is_absent_without_failure = skipped.absent and not report.training.has_failed
    if skipped.failed or is_absent_without_failure:
        return [skipped.describe()]
    return []


def _training(report: Report, alive: bool | None) -> Training:
    return training.of_dead_run(report.training) if report.status.state(alive) == "DEAD" else report.training


def incident_lines(incident: Incident, survivors: bool, has_several: bool = True) -> list[str]:
    """Formats an incident's timeline. With `survivors`, adds what the other replicas committed and lost meanwhile."""
    details = [story.cause(incident), incident.explanation, story.consequence(incident)]
    if incident.source:
        details.append(f"state from: {incident.source_description}")
    output = [f"  {text.clean(_timeline(incident, has_several))}"]
    output += [f"      {text.clean(detail)}" for detail in details if detail]
    affects_all = incident.replica == VOTES or incident.cause == COMM_ABORT
    if survivors and not affects_all:
        output.append(f"      {_survivor_activity(incident)}")
    return output


def _timeline(incident: Incident, has_several: bool) -> str:
    """Returns the line with an incident's cause, the times of its stages, and its outcome."""
    label = incident.label if has_several else incident.short_label
    parts = [f"{label} {incident.cause_description}".lstrip()]
    names = [name for name in STAGES if name in incident.stages]
    if "joined" in incident.stages or "committed" in incident.stages:
        names = [name for name in names if name != "progressed"]
    parts += [f"{name} {text.short(incident.stages[name])}" for name in names]
    has_outlasted_job = incident.needs_job or incident.recovered_in
    if incident.restart_level and not has_outlasted_job and not incident.is_parked:
        parts.append(f"({incident.restart_description})")
    if incident.outcome != "healed" or incident.recovered_in:
        outcome = incident.outcome_description
        if incident.why not in incident.what:
            outcome += f": {incident.why}"
        parts.append(outcome)
    return "  ".join(parts)


def _survivor_activity(incident: Incident) -> str:
    if incident.survivor_commits:
        line = f"survivors kept committing: {text.plural(incident.survivor_commits, 'commit')}"
    else:
        line = "no survivor committed"
    line += f" while replica {incident.replica} was down"
    if incident.lost:
        line += f"; survivors lost up to {text.plural(incident.lost, 'training step')} each"
    return line


def _goodput_lines(report: Report) -> list[str]:
    percent = report.goodput.percent
    parts = []
    if report.was_interrupted and not report.status.roles:
        parts.append("goodput: not measured" if percent is None else f"goodput: {percent:.1f} %")
    if report.tokens:
        parts.append(f"tokens {report.tokens}")
    if report.steps is not None:
        unit = "training" if report.steps.unit == "training" else "sync"
        parts.append(f"committed {unit} steps {report.steps.committed}/{report.steps.tried}")
    return ["   ".join(parts)] if parts else []


def _time_lines(report: Report) -> list[str]:
    goodput = report.goodput
    if goodput.percent is None:
        return []
    output = []
    if report.was_interrupted:
        unit = "replica-seconds" if len(report.status.replicas) > 1 else "seconds"
        shares = {name: label for name, label in SHARES.items() if name != "planned" or goodput.planned}
        spent = "  ".join(f"{label} {getattr(goodput, name):.1f}" for name, label in shares.items())
        output.append(f"time in {unit}: {spent}")
    if report.has_planned_restarts:
        failures = 100 * (goodput.lost + goodput.away) / goodput.possible
        planned = 100 * goodput.planned / goodput.possible
        output.append(f"planned restarts cost {planned:.1f} % of the time, and failures {failures:.1f} %")
    overheads = []
    if goodput.startup is not None:
        overheads.append(f"startup {text.short(goodput.startup)}")
    if goodput.shutdown is not None:
        overheads.append(f"shutdown {text.short(goodput.shutdown)}")
    if report.sessions > 1:
        overheads.append(f"waited between jobs {text.span(total_waited(report.status))} (not part of the goodput)")
    if overheads:
        output.append("  ".join(overheads))
    return output


def to_json(report: Report, alive: bool | None = None) -> dict[str, Any]:
    """Returns the output of `slurm-ft report --json`, schema 1."""
    status = report.status
    return {
        "schema": 1,
        "run": {
            "name": status.name,
            "job_id": status.job_id,
            "cluster": status.cluster,
            "state": status.state(alive).partition(":")[0],
            "exit_code": status.ended,
            "end_reason": report.end_reason,
            "started": text.iso(status.started),
            "elapsed": text.rounded(status.elapsed(status.t or 0.0)),
            "sessions": report.sessions,
            "restarts": status.restarts,
            "notes": list(status.problems),
            **({"warnings": list(status.warnings)} if status.roles else {}),
            "final_model": report.final_model,
            "checkpoints": results.to_json(report.checkpoints),
            **whole_run_json(status, status.t or 0.0, alive),
            "jobs": jobs_json(status),
            **joined_jobs.to_json(status.joined_jobs),
        },
        "training": training.to_json(_training(report, alive)),
        "replicas": [
            {name: row[name] for name in REPLICA_KEYS if name in row}
            | {"first_failure": failure_json(dict(report.failures).get(row["replica"]))}
            for row in map(row_json, status.replicas)
        ],
        "incidents": [story.incident_json(incident) for incident in report.incidents],
        "rollbacks": [rollbacks.to_json(event) for event in report.rollbacks],
        "moves": [moves.to_json(move) for move in report.moves],
        "transfers": [transfers.to_json(transfer) for transfer in report.transfers],
        **(
            {"jit_checkpoints": list(map(results.jit_checkpoint_json, report.jit_checkpoints))}
            if report.jit_checkpoints
            else {}
        ),
        "goodput": {
            "percent": text.rounded(report.goodput.percent),
            "basis": report.goodput.basis,
            **{name: text.rounded(getattr(report.goodput, name)) for name in TIMES},
        },
        "tokens": report.tokens,
        "steps": None if report.steps is None else vars(report.steps),
        "skipped_batches": None if report.skipped is None else vars(report.skipped),
        "resumes": [{"job_id": job_id, "notes": list(notes)} for job_id, notes in report.resumes],
        "advice": list(report.advice),
        "unfit_hosts": dict(report.unhealthy),
        "nonfinite": [
            {"replica": node.replica, "host": node.host, "count": node.count, "step": node.step}
            for node in report.nonfinite
        ],
        "slow_before": list(report.past_stragglers),
        "damaged_lines": report.damaged,
    }
