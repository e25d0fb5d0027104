"""Describes a failure in the same words for all views: its cause, its consequence and how it has ended."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from slurm_ft.core.preset import REHEARSAL
from slurm_ft.core.roles import with_role
from slurm_ft.core.root_cause import REFUSED
from slurm_ft.observe import text
from slurm_ft.observe.event_text import describe_end
from slurm_ft.observe.incidents import LOSS, STAGES, Incident
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.status import RunStatus, describe_next_jobs
from slurm_ft.train.notices import MPI_WARNING

TRACEBACK_LINES = 40


def cause(incident: Incident) -> str:
    """Returns what has failed, and where."""
    message = incident.what
    if _needs_node_name(incident):
        has_exception = ": " in incident.what  # the node would read as a part of its message
        message += f" (on {incident.host})" if has_exception else f" on {incident.host}"
    if incident.injected:
        message += " (injected)"
    return message


def _needs_node_name(incident: Incident) -> bool:
    if not incident.host or incident.cause == REFUSED:  # a refusal is no fault of the node
        return False
    return incident.host not in text.words(incident.what)


def consequence(incident: Incident) -> str | None:
    """Returns what the failure has caused in another rank, if that is known."""
    if not incident.consequence:
        return None
    return f"as a result, {incident.consequence}"


def as_shown(incident: Incident, is_dead: bool) -> Incident:
    """Returns the incident for display. In a dead run, nothing recovers, and no event has recorded that."""
    if is_dead and incident.outcome == "open":
        return replace(incident, outcome="interrupted", is_parked=False, is_stranded=False)
    return incident


def outcome(incident: Incident) -> str:
    """Returns how the incident has ended, with the duration of a recovery within its job."""
    has_recovered_in_job = incident.outcome == "healed" and not incident.recovered_in
    if has_recovered_in_job and incident.recovery_seconds is not None:
        return f"recovered in {text.span(incident.recovery_seconds)}"
    return incident.outcome_description


def last(incidents: Sequence[Incident]) -> Incident | None:
    """Returns the most recent of the incidents, which are in the order of their detection."""
    # A lost node is dated from its last heartbeat, which may precede the replica's previous failure.
    newest = {incident.replica: incident for incident in incidents}
    return max(reversed(newest.values()), key=lambda incident: incident.failed, default=None)


def outcome_lines(status: RunStatus, end_reason: str) -> list[str]:
    """Returns how the latest job has ended and what has become of the next one, as far as that applies."""
    lines = describe_next_jobs(status)
    if status.ended is not None:
        end = describe_end(status.ended, end_reason, is_mesh=status.is_mesh or bool(status.roles))
        if status.queued:
            end = f"the last job ended with {end}"
        elif status.missed:
            end = f"before that, the run ended with {end}"
        lines.append(end)
    return [text.clean(line) for line in lines]


def last_failure_json(ledger: Ledger) -> dict[str, Any] | None:
    incident = last(ledger.incidents.all)
    return None if incident is None else incident_json(incident)


def last_failure_lines(ledger: Ledger, is_dead: bool = False) -> list[str]:
    """Returns one line for the run's last incident, or none."""
    incident = last(ledger.incidents.all)
    if incident is None:
        return []
    ends_with_job = incident.outcome != "healed" and incident.replica != LOSS
    has_ended_earlier_job = ends_with_job and incident not in ledger.incidents.of_job
    ending = "in an earlier job" if has_ended_earlier_job else outcome(as_shown(incident, is_dead))
    return [text.clean(f"{heading('last', incident, ledger)}: {cause(incident)}; {ending}")]


def heading(ordinal: str, incident: Incident, ledger: Ledger) -> str:
    """Returns a title such as `first failure of replica 2`."""
    title = f"{ordinal} failure"
    if len(ledger.state.replicas) > 1 and incident.replica >= 0:
        title += f" of replica {incident.replica}"
    return with_role(title, incident.role)


def failures_of(replica: int, ledger: Ledger) -> list[Incident]:
    """Returns the replica's incidents in the latest job, without a rehearsal."""
    own = [incident for incident in ledger.incidents.of_job if incident.replica == replica]
    return [incident for incident in own if incident.failure and not incident.what.startswith(REHEARSAL)]


def notable_failures(replica: int, ledger: Ledger) -> list[tuple[str, Incident]]:
    """Returns the replica's first failure in the latest job and, if its cause differs, its last, with headings."""
    failures = failures_of(replica, ledger)
    if not failures:
        return []
    first = failures[0]
    latest = failures[-1]
    notable = [(heading("first", first, ledger), first)]
    if cause(latest) != cause(first):
        notable.append((heading("last", latest, ledger), latest))
    return notable


def failure_lines(title: str, incident: Incident) -> list[str]:
    """Returns the cause of a failure, its explanation, its consequence and the path of its log."""
    headline = f"{title}: {cause(incident)}"
    if incident.failure is not None and incident.failure.attempt:  # that of a node or a launch has none
        headline += f", attempt {incident.attempt}"
    details = [incident.explanation, consequence(incident)]
    if incident.log:
        details.append(f"log: {incident.log}")
    return [text.clean(headline), *(f"  {text.clean(line)}" for line in details if line)]


def traceback_lines(incident: Incident) -> list[str]:
    """Returns the end of the incident's traceback, indented."""
    lines = incident.traceback.rstrip().splitlines()
    output = []
    if len(lines) > TRACEBACK_LINES:
        output.append(f"  ... {len(lines) - TRACEBACK_LINES} lines omitted")
    for line in lines[-TRACEBACK_LINES:]:
        output.append("  " + text.clean(line.replace("\t", "    ")))
    return output


def is_superseded(incident: Incident, ledger: Ledger) -> bool:
    """Returns whether the replica has recovered and then failed differently, so that this output would mislead."""
    failures = failures_of(incident.replica, ledger)
    if incident.outcome != "healed" or not failures:
        return False
    return cause(failures[-1]) != cause(incident)


def mpi_hint(ledger: Ledger) -> str | None:
    """Repeats the warning about mpi4py if the program has failed in this job, perhaps because of that."""
    causes = {incident.cause for incident in ledger.incidents.of_job if not incident.injected}
    if not causes or REFUSED in causes:  # a refusal has its own hint
        return None
    return ledger.training.warnings.get(MPI_WARNING)


def given_up_lines(replica: int, ledger: Ledger) -> list[str]:
    """Returns the failures of a replica that has not recovered, with their tracebacks."""
    lines = []
    for title, incident in notable_failures(replica, ledger):
        is_told_by_run_end = incident.cause == REFUSED and incident.what in ledger.end_reason
        if is_told_by_run_end:
            continue
        lines += ["", *failure_lines(title, incident)]
        if is_superseded(incident, ledger):
            lines.append(f"  {outcome(incident)}")
        else:
            lines += traceback_lines(incident)
    return lines


def incident_json(incident: Incident) -> dict[str, Any]:
    """Returns an incident as it appears in the output of `--json`."""
    fields = {
        "replica": None if incident.replica < 0 else incident.replica,
        "role": incident.role,
        "rank": incident.rank,
        "attempt": incident.attempt,
        "host": incident.host,
        "what": incident.what,
        "cause": incident.cause,
        "consequence": incident.consequence,
        "explanation": incident.explanation,
        "injected": incident.injected,
        "failed": text.iso(incident.failed),
        "stages": {name: text.rounded(incident.stages[name]) for name in STAGES if name in incident.stages},
        "rung": incident.restart_level,
        "state": {"source": incident.source, "step": incident.source_step} if incident.source else None,
        "outcome": incident.outcome,
        "why": incident.why,
        "parked": incident.is_parked,
        "stranded": incident.is_stranded,
        "recovered_in": incident.recovered_in,
        "new_job": incident.new_job,
        "survivor_commits": incident.survivor_commits,
        "survivor_lost_steps": incident.lost,
        "log": incident.log,
        "traceback": incident.traceback,
    }
    for optional in ("role", "explanation", "parked", "stranded", "recovered_in", "new_job"):
        if not fields[optional]:
            del fields[optional]
    return fields
