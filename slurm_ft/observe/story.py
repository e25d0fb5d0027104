"""The words in which all views tell of a failure: its cause, its consequence and how it has ended."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from slurm_ft.core.preset import REHEARSAL
from slurm_ft.core.roles import with_role
from slurm_ft.core.root_cause import REFUSED
from slurm_ft.observe import text
from slurm_ft.observe.event_text import describe_end
from slurm_ft.observe.incidents import STAGES, Incident
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.status import RunStatus, describe_queue
from slurm_ft.train.notices import MPI_WARNING

TRACEBACK_LINES = 40


def cause(incident: Incident) -> str:
    """Returns what has failed, and where."""
    is_refusal = incident.cause == REFUSED  # its node is not at fault
    names_node = incident.host in text.words(incident.what)
    where = f" on {incident.host}" if incident.host and not names_node and not is_refusal else ""
    if where and ": " in incident.what:  # it would read as a part of the exception's message
        where = f" ({where.lstrip()})"
    return f"{incident.what}{where}{' (injected)' if incident.injected else ''}"


def consequence(incident: Incident) -> str:
    return incident.consequence and f"as a result, {incident.consequence}"


def outcome(incident: Incident) -> str:
    seconds = incident.recovery_seconds
    if incident.outcome == "healed" and seconds is not None and not incident.recovered_in:
        return f"recovered in {text.span(seconds)}"
    return incident.outcome_description


def last(incidents: Sequence[Incident]) -> Incident | None:
    # A lost node is dated from its last heartbeat, which may precede the replica's previous failure.
    newest = {incident.replica: incident for incident in incidents}
    return max(reversed(newest.values()), key=lambda incident: incident.failed, default=None)


def outcome_lines(status: RunStatus, end_reason: str) -> list[str]:
    """Returns how the latest job has ended and why the next one waits, as far as that applies."""
    subject = "the last job ended with " if status.queued else ""
    is_mesh = status.is_mesh or bool(status.roles)
    end = "" if status.ended is None else subject + describe_end(status.ended, end_reason, is_mesh)
    return [text.clean(line) for line in (describe_queue(status), end) if line]


def last_failure_json(ledger: Ledger) -> dict[str, Any] | None:
    incident = last(ledger.incidents.all)
    return None if incident is None else incident_json(incident)


def last_failure_lines(ledger: Ledger) -> list[str]:
    """Returns one line for the run's last incident, or none."""
    incident = last(ledger.incidents.all)
    if incident is None:
        return []
    has_ended_earlier_job = incident.outcome != "healed" and incident not in ledger.incidents.of_job
    ending = "in an earlier job" if has_ended_earlier_job else outcome(incident)
    return [text.clean(f"{heading('last', incident, ledger)}: {cause(incident)}; {ending}")]


def heading(ordinal: str, incident: Incident, ledger: Ledger) -> str:
    names_replica = len(ledger.state.replicas) > 1 and incident.replica >= 0
    return with_role(f"{ordinal} failure" + (f" of replica {incident.replica}" if names_replica else ""), incident.role)


def failures_of(replica: int, ledger: Ledger) -> list[Incident]:
    """Returns the replica's incidents in the latest job, without a rehearsal."""
    return [
        incident
        for incident in ledger.incidents.of_job
        if incident.replica == replica and incident.failure and not incident.what.startswith(REHEARSAL)
    ]


def notable_failures(replica: int, ledger: Ledger) -> list[tuple[str, Incident]]:
    """Returns the replica's first failure in the latest job and, if its cause differs, its last, with headings."""
    failures = failures_of(replica, ledger)
    notable = [(heading("first", incident, ledger), incident) for incident in failures[:1]]
    if failures and cause(failures[-1]) != cause(failures[0]):
        notable.append((heading("last", failures[-1], ledger), failures[-1]))
    return notable


def failure_lines(title: str, incident: Incident) -> list[str]:
    """Returns the cause of a failure, its explanation, its consequence and the path of its log."""
    has_attempt = incident.failure is not None and incident.failure.attempt  # that of a node or a launch has none
    when = f", attempt {incident.attempt}" if has_attempt else ""
    details = filter(None, (incident.explanation, consequence(incident), incident.log and f"log: {incident.log}"))
    return [text.clean(f"{title}: {cause(incident)}{when}"), *(f"  {text.clean(line)}" for line in details)]


def traceback_lines(incident: Incident) -> list[str]:
    lines = incident.traceback.rstrip().splitlines()
    omitted = [f"  ... {len(lines) - TRACEBACK_LINES} lines omitted"] if len(lines) > TRACEBACK_LINES else []
    return omitted + ["  " + text.clean(line.replace("\t", "    ")) for line in lines[-TRACEBACK_LINES:]]


def is_superseded(incident: Incident, ledger: Ledger) -> bool:
    """Returns whether the replica has recovered and then failed differently, so that this output would mislead."""
    failures = failures_of(incident.replica, ledger)
    return incident.outcome == "healed" and bool(failures) and cause(failures[-1]) != cause(incident)


def mpi_hint(ledger: Ledger) -> str:
    """Repeats the warning about mpi4py if the program has failed in this job, perhaps because of that."""
    failures = [each for each in ledger.incidents.of_job if not each.injected]
    if any(each.cause == REFUSED for each in failures):  # a refusal has its own hint
        return ""
    return ledger.training.warnings.get(MPI_WARNING, "") if failures else ""


def given_up_lines(replica: int, ledger: Ledger) -> list[str]:
    """Returns the failures of a replica that has not recovered, with their tracebacks."""
    lines = []
    for title, incident in notable_failures(replica, ledger):
        if incident.cause != REFUSED or incident.what not in ledger.end_reason:
            lines += ["", *failure_lines(title, incident)]
            lines += [f"  {outcome(incident)}"] if is_superseded(incident, ledger) else traceback_lines(incident)
    return lines


def incident_json(incident: Incident) -> dict[str, Any]:
    return {
        "replica": None if incident.replica < 0 else incident.replica,
        **({"role": incident.role} if incident.role else {}),
        "rank": incident.rank,
        "attempt": incident.attempt,
        "host": incident.host,
        "what": incident.what,
        "cause": incident.cause,
        "consequence": incident.consequence,
        **({"explanation": incident.explanation} if incident.explanation else {}),
        "injected": incident.injected,
        "failed": text.iso(incident.failed),
        "stages": {name: text.rounded(incident.stages[name]) for name in STAGES if name in incident.stages},
        "rung": incident.restart_level,
        "state": {"source": incident.source, "step": incident.source_step} if incident.source else None,
        "outcome": incident.outcome,
        "why": incident.why,
        **({"recovered_in": incident.recovered_in} if incident.recovered_in else {}),
        "survivor_commits": incident.survivor_commits,
        "survivor_lost_steps": incident.lost,
        "log": incident.log,
        "traceback": incident.traceback,
    }
