"""The report of a run: how its replicas ended, every incident and its repair, goodput, and advice.

It is computed from the events alone, as plain data first (`compute`) and then as text (`lines`) or JSON
(`to_json`). What was not measured is not shown.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Any

from slurm_ft.core.checkpoints import Checkpoint
from slurm_ft.core.progress import CommittedSteps
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import Failure, State
from slurm_ft.observe import ledger, results, runs, text
from slurm_ft.observe.advice import advise
from slurm_ft.observe.explain import failure_json, failure_lines, unhealthy_node_lines
from slurm_ft.observe.goodput import Goodput, measure
from slurm_ft.observe.incidents import OUTCOMES, STAGES, Incident
from slurm_ft.observe.ledger import Ledger, SessionLedger
from slurm_ft.observe.status import RIGHT, Snapshot, from_ledger, headline, note_lines, row_json, values
from slurm_ft.observe.text import exit_meaning
from slurm_ft.paths import RunPaths

COLUMNS = ("REPLICA", "STATE", "HOSTS", "ATTEMPT", "RESTARTS", "STEP", "LOSS", "COMMITTED", "TOKENS")
OF_A_REPLICA = ("replica", "state", "hosts", "attempt", "restarts", "step", "loss", "committed", "tokens", "reason")
SHARES = ("useful", "waiting", "lost", "finished", "away")
TIMES = ("possible", *SHARES, "startup", "shutdown")
MOST_ADVICE = 3


@dataclass(frozen=True)
class StepTotals:
    """How many steps were committed of those that were tried: training steps, or torchft's own where a script does
    not tell its training step."""

    committed: int
    tried: int
    unit: str


@dataclass(frozen=True)
class Report:
    """All that the report shows."""

    snapshot: Snapshot
    sessions: int
    incidents: tuple[Incident, ...]
    goodput: Goodput
    tokens: int
    steps: StepTotals | None
    failures: tuple[tuple[int, Failure], ...]
    end_reason: str
    advice: tuple[str, ...]
    unfit: Mapping[str, str]
    slow_before: tuple[str, ...] = ()
    """Hosts that were slower than their peers, and are no more or were replaced. Those that are stand in the notes."""
    damaged: int = 0
    """Lines of the log that cannot be read: what they told is missing in all of this."""
    checkpoints: Mapping[int, Checkpoint] = field(default_factory=dict)
    """The final or else the newest checkpoint; one for each replica where they train independently."""
    resumes: tuple[tuple[str, tuple[str, ...]], ...] = ()
    """For each job that resumed the run: its id, and notes on where it started and what changed."""

    @property
    def final_model(self) -> str | None:
        """The path of the final model; the first replica's where each has its own."""
        return next((checkpoint.model for checkpoint in self.checkpoints.values() if checkpoint.model), None)


def of_run(paths: RunPaths) -> Report:
    """The report of the run in this folder, so far or at its end."""
    found, log = ledger.read(paths)
    return of_ledger(found, paths, log.damaged)


def of_ledger(ledger: Ledger, paths: RunPaths, damaged: int) -> Report:
    """The same from what was read already; so many lines could not be."""
    computed = compute(ledger, runs.policy_of(paths)[0])
    return replace(computed, snapshot=runs.with_name(computed.snapshot, paths), damaged=damaged)


def compute(ledger: Ledger, policy: Policy | None = None) -> Report:
    snapshot = from_ledger(ledger, ledger.last or 0.0, policy)
    goodput = measure(ledger)
    incidents = tuple(ledger.incidents.all)
    failed = [r for r in ledger.state.replicas if r.state is State.FAILED]
    return Report(
        snapshot=snapshot,
        sessions=len(ledger.sessions),
        incidents=incidents,
        goodput=goodput,
        tokens=sum(ledger.tokens.values()),
        steps=_steps(ledger.sessions),
        failures=tuple((r.id, r.first_failure) for r in failed if r.first_failure is not None),
        end_reason=ledger.end_reason,
        advice=tuple(advise(incidents, goodput, snapshot))[:MOST_ADVICE],
        unfit=ledger.state.unhealthy,
        checkpoints=ledger.checkpoints.results(),
        resumes=tuple((each.job_id, tuple(each.resume_notes)) for each in ledger.sessions if each.resume_notes),
        slow_before=tuple(host.description for host in ledger.state.slow.values() if host.until is not None),
    )


def _steps(sessions: Iterable[SessionLedger]) -> StepTotals | None:
    attempts = [attempt for session in sessions for attempt in session.attempts.values()]
    votes = [vote.commits for vote in {vote for attempt in attempts for vote in attempt.votes}]  # most are of many
    if not votes:
        return None
    trained = [told for told in votes if told.train]
    if not trained:
        committed, tried = CommittedSteps(), CommittedSteps()
        for told in sorted(votes, key=attrgetter("first")):
            tried.add(told.first, told.last)
            if told.committed:
                committed.add(told.first, told.last)
        return StepTotals(len(committed), len(tried), "torchft")
    samples = [step for attempt in attempts for _, step in attempt.samples]
    newest = max((told.train[1] for told in trained if told.train and told.committed), default=0)
    return StepTotals(newest, max(*samples, *(told.train[1] for told in trained if told.train), 0), "training")


def lines(report: Report, alive: bool | None = None) -> list[str]:
    """The report as text. `alive` is as in `Snapshot.state`."""
    snapshot = report.snapshot
    now = snapshot.t or 0.0
    shown = [headline(snapshot, now, alive)]
    if snapshot.ended is not None:
        why = f": {report.end_reason}" if report.end_reason else ""
        shown.append(text.clean(f"exit code {snapshot.ended}, {exit_meaning(snapshot.ended)}{why}"))
    shown += results.lines(report.checkpoints)
    shown += note_lines(snapshot)
    shown += [f"slow host: {text.clean(words)}" for words in report.slow_before]
    rows = [text.cells(COLUMNS, values(row, now)) for row in snapshot.replicas]
    shown += ["", *text.table(COLUMNS, rows, RIGHT), ""]
    for job_id, notes in report.resumes:
        shown += [f"resumed in job {text.clean(job_id)}:", *(f"  {text.clean(note)}" for note in notes), ""]
    shown.append(f"incidents: {len(report.incidents)}")
    for incident in report.incidents:
        together = len(snapshot.replicas) > 1 and report.goodput.basis == "commits"
        shown += incident_lines(incident, together and incident.replica >= 0)
    shown += [_goodput_line(report), *_time_lines(report.goodput, report.sessions)]
    for replica, failure in report.failures:
        shown += ["", *failure_lines(replica, failure)]
    shown += unhealthy_node_lines(report.unfit)
    if report.damaged:
        shown += ["", f"{text.plural(report.damaged, 'line')} of events.jsonl cannot be read: what it told is missing"]
    if report.advice:
        shown += ["", *(f"advice: {text.clean(words)}" for words in report.advice)]
    return shown


def incident_lines(incident: Incident, survivors: bool) -> list[str]:
    """An incident's time line and, where the replicas train together, what the others did meanwhile."""
    commits = incident.stages.keys() & {"joined", "committed"}
    told = [name for name in STAGES if name in incident.stages and not (name == "progressed" and commits)]
    stages = [f"{name} {text.short(incident.stages[name])}" for name in told]
    line = "  ".join([f"{incident.label} {incident.cause}", *stages])
    line += f"  ({incident.rung})" if incident.rung else ""
    if incident.outcome != "healed":
        line += f"  {OUTCOMES[incident.outcome]}" + (f": {incident.why}" if incident.why else "")
    line = f"  {text.clean(line)}"
    state = [f"      state from: {text.clean(incident.state_words)}"] if incident.source else []
    if not survivors:
        return [line, *state]
    lost = f"up to {text.plural(incident.lost, 'step')} each" if incident.lost else "0 steps"
    kept = f"survivors kept committing: {text.plural(incident.survivor_commits, 'commit')}"
    kept = kept if incident.survivor_commits else "no survivor committed"
    return [f"{line}   survivors lost {lost}", *state, f"      {kept} while replica {incident.replica} was away"]


def _goodput_line(report: Report) -> str:
    percent = report.goodput.percent
    parts = ["goodput: not measured" if percent is None else f"goodput: {percent:.1f} %"]
    if report.tokens:
        parts.append(f"tokens {report.tokens}")
    if report.steps is not None:
        unit = "" if report.steps.unit == "training" else f" ({report.steps.unit}'s)"
        parts.append(f"committed steps {report.steps.committed}/{report.steps.tried}{unit}")
    return "   ".join(parts)


def _time_lines(goodput: Goodput, sessions: int) -> list[str]:
    if goodput.percent is None:
        return []
    shares = ((getattr(goodput, name), name) for name in SHARES)
    spent = "  ".join(f"{name} {seconds:.1f}" for seconds, name in shares)
    edges = [
        f"{name} {text.short(seconds)}"
        for name, seconds in (("start-up", goodput.startup), ("shut-down", goodput.shutdown))
        if seconds is not None
    ]
    if sessions > 1:
        edges.append(f"sessions {sessions}")
    return [f"replica-seconds: {spent}", "  ".join(edges)]


def to_json(report: Report, alive: bool | None = None) -> dict[str, Any]:
    """The form of `slurm-ft report --json`, schema 1."""
    snapshot = report.snapshot
    return {
        "schema": 1,
        "run": {
            "name": snapshot.name,
            "job_id": snapshot.job_id,
            "cluster": snapshot.cluster,
            "state": snapshot.state(alive).partition(":")[0],
            "exit_code": snapshot.ended,
            "end_reason": report.end_reason,
            "started": text.iso(snapshot.started),
            "elapsed": text.rounded(snapshot.elapsed(snapshot.t or 0.0)),
            "sessions": report.sessions,
            "restarts": snapshot.restarts,
            "notes": list(snapshot.problems),
            "final_model": report.final_model,
            "checkpoints": results.to_json(report.checkpoints),
        },
        "replicas": [
            {name: told[name] for name in OF_A_REPLICA}
            | {"first_failure": failure_json(dict(report.failures).get(told["replica"]))}
            for told in map(row_json, snapshot.replicas)
        ],
        "incidents": [incident_json(incident) for incident in report.incidents],
        "goodput": {
            "percent": text.rounded(report.goodput.percent),
            "basis": report.goodput.basis,
            **{name: text.rounded(getattr(report.goodput, name)) for name in TIMES},
        },
        "tokens": report.tokens,
        "steps": None if report.steps is None else vars(report.steps),
        "resumes": [{"job_id": job_id, "notes": list(notes)} for job_id, notes in report.resumes],
        "advice": list(report.advice),
        "unfit_hosts": dict(report.unfit),
        "slow_before": list(report.slow_before),
        "damaged_lines": report.damaged,
    }


def incident_json(incident: Incident) -> dict[str, Any]:
    return {
        "replica": None if incident.replica < 0 else incident.replica,
        "rank": incident.rank,
        "attempt": incident.attempt,
        "host": incident.host,
        "what": incident.what,
        "cause": incident.cause,
        "injected": incident.injected,
        "failed": text.iso(incident.failed),
        "stages": {name: text.rounded(incident.stages[name]) for name in STAGES if name in incident.stages},
        "rung": incident.rung,
        "state": {"source": incident.source, "step": incident.source_step} if incident.source else None,
        "outcome": incident.outcome,
        "why": incident.why,
        "survivor_commits": incident.survivor_commits,
        "survivor_lost_steps": incident.lost,
        "log": incident.log,
        "traceback": incident.traceback,
    }
