"""`slurm-ft explain`: what has happened and what to do, then why each replica is in its state.

Reasons come from `state.json`, or else from running the controller's `decide` on the state in the event log.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from slurm_ft.core import lending, link_blame, missing_nodes
from slurm_ft.core.events import Event
from slurm_ft.core.restart_levels import used
from slurm_ft.core.roles import with_role
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import BY_STEP, FINAL, IN_PLACE, RANKS_RUN, Failure, LostHost, Replica, RunState, State
from slurm_ft.launch.clusters import backend_of
from slurm_ft.observe import results, story, text
from slurm_ft.observe.advice import advise, after_missed_job, same_run_dir
from slurm_ft.observe.goodput import measure
from slurm_ft.observe.incidents import Incident
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.status import RunStatus, explain_all, job_lines, note_lines


@dataclass(frozen=True)
class Explained:
    """Why one replica is in its state, and what happens to it next.

    Attributes:
        next: The next action. Empty if there is none, as in the output of `--json`.
        failure: Its first failure in the latest job.
        jit_checkpoint: The event of its last just-in-time checkpoint.
    """

    replica: int
    state: str
    reason: str
    next: str
    failure: Failure | None
    jit_checkpoint: Event | None = None
    role: str = ""


def explain(
    status: RunStatus, ledger: Ledger, now: float, policy: Policy, alive: bool | None = None
) -> list[Explained]:
    """Explains each replica in `status`. There is no next action if the run has ended or `alive` is False."""
    ended = status.ended is not None or alive is False
    states = {replica.id: replica for replica in ledger.state.replicas}
    reasons = explain_all(ledger, now, policy)
    last_jit = {event.replica: event for event in ledger.jit.all}
    explained = []
    for row in status.replicas:
        next_action = None
        if row.id in states and not ended:
            next_action = what_next(now, states[row.id], policy, ledger.state)
        failures = story.failures_of(row.id, ledger)
        item = Explained(
            replica=row.id,
            state=row.state,
            reason=row.reason or reasons.get(row.id) or "reason unknown",
            next=next_action or "",
            failure=failures[0].failure if failures else None,
            jit_checkpoint=last_jit.get(row.id),
            role=row.role,
        )
        explained.append(item)
    return explained


def what_next(now: float, replica: Replica, policy: Policy, state: RunState) -> str | None:
    """Describes the next action for a replica; for a running one, what a failure would trigger.

    Returns None in final states, and for a mesh, whose program may have failure handlers.
    """
    if replica.state in FINAL or state.is_mesh:
        return None
    if state.departure_of(replica):
        return "it releases its nodes, and is absent until it gets others"
    if replica.jit.writing:
        return f"they are stopped when it is complete, or after {policy.jit_timeout:g} s without progress"
    if replica.state in RANKS_RUN:
        subject = "it" if state.roles else "a rank"
        return f"if {subject} fails, {_next_restart(now, replica, policy, state)}"
    if replica.state is State.PARKED:
        return _next_without_node(replica, state)
    actions = {
        State.PENDING: "its job step launches on the same nodes",
        State.LAUNCHING: f"its ranks start when all agents have connected, within {policy.launch_timeout:g} s",
        State.READY: "its ranks start",
        State.BROKEN: "its remaining processes are killed, then its ranks restart",
        State.CLEARING: f"its ranks restart once the old processes have exited, within {policy.kill_grace:g} s",
        State.LOST: "its job step is terminated, then a new one launches",
        State.FINISHED: "its job step is terminated",
        State.ENDING: f"it becomes {replica.then} when its job step exits",
    }
    return actions.get(replica.state)


def _next_without_node(replica: Replica, state: RunState) -> str:
    if state.array and (replica.is_vacant or missing_nodes.is_stranded(replica, state)):
        return "it starts when another job of the run has nodes for it"
    if replica.is_vacant:
        return "it starts when another job calls `slurm-ft join`"
    if missing_nodes.is_stranded(replica, state):
        if state.roles:
            return "it cannot run again in this job"
        return "it runs again in the next job. For that, `slurm-ft stop` the run and submit it with the same --run-dir"
    if any(state.is_gone(host) for host in replica.suspects):
        return "a new job step launches when enough spare nodes are available"
    has_only_bad_links = all(host in state.bad_links for host in replica.suspects)
    returns = "is tried again" if has_only_bad_links else "returns"
    return f"a new job step launches when its node {returns} or a spare node is available"


def _next_restart(now: float, replica: Replica, policy: Policy, state: RunState) -> str:
    for level, budget, description in (
        (IN_PLACE, policy.in_place, "it restarts in place"),
        (BY_STEP, policy.step, "it restarts in a new job step"),
    ):
        count = used(now, replica.restarts, level, budget, replica.progressed)
        if count < budget.restarts:
            return f"{description} ({count} of {budget.restarts} used in the last {budget.seconds:g} s)"
    spares = lending.with_loans(now, replica, state, policy).with_spares_for(replica).spares
    has_spare = replica.ever_joined and any(host not in state.unhealthy for host in spares)
    remedy = "a spare node replaces its node" if has_spare else "it is given up"
    return f"{remedy}: all restarts are used up"


def lines(
    explained: list[Explained], status: RunStatus, ledger: Ledger, alive: bool | None = None, queue: str = ""
) -> list[str]:
    """Formats the explanation below the headline. `queue` describes the Slurm state of a job that has not started."""
    failures = _failures_to_show(explained, ledger)
    output = _what_happened(status, ledger, alive, queue)
    for title, incident in failures:
        recovery = _recovery(story.as_shown(incident, status.state(alive) == "DEAD"))
        output += [*story.failure_lines(title, incident), f"  {recovery}"]
    output += [f"advice: {text.clean(line)}" for line in _what_to_do(status, ledger, alive)]

    details = _replica_details(explained, status, ledger)
    if output and details:
        output.append("")
    output += details
    output += job_lines(status)

    for title, incident in failures:
        if incident.traceback and not story.is_superseded(incident, ledger):
            output += ["", f"output of the {title}:", *story.traceback_lines(incident)]
    return output


def _failures_to_show(explained: list[Explained], ledger: Ledger) -> list[tuple[str, Incident]]:
    """Returns the replicas' notable failures with their headings, or else the last incident of the run."""
    failures = []
    for item in explained:
        failures += story.notable_failures(item.replica, ledger)
    if failures:
        return failures
    last = story.last(ledger.incidents.all)
    if last is None:
        return []
    was_passed_over = last.failure is not None and last in ledger.incidents.of_job  # another replica's, or a rehearsal
    if was_passed_over:
        return []
    return [(story.heading("last", last, ledger), last)]


def _what_happened(status: RunStatus, ledger: Ledger, alive: bool | None, queue: str) -> list[str]:
    output = story.outcome_lines(status, ledger.end_reason) + note_lines(status)
    if status.queued:
        return output
    if status.started is None:
        what = "the run never started" if status.never_ran else "the run has not started yet"
        output.append(text.clean(f"{what}: {queue}" if queue else what))
    elif status.state(alive) == "DEAD":
        jobs = "its jobs" if status.is_shared else "its job"
        output.append(f"the run is dead: {jobs} ended, or its head process was killed")
    elif not _may_have_failed(status, ledger):
        output.append("nothing has failed")
    return output


def _may_have_failed(status: RunStatus, ledger: Ledger) -> bool:
    if ledger.incidents.all or status.problems or status.ended:
        return True
    has_warnings = bool(status.warnings or ledger.earlier_warnings)
    return bool(status.roles) and has_warnings  # a Monarch job may have lost actors


def _recovery(incident: Incident) -> str:
    if incident.relaunched_attempt is None:
        return story.outcome(incident)
    restart = "restarted"
    if incident.restart_description:
        restart += f" {incident.restart_description}"
    if incident.source:
        restart += f", with the state from {incident.source_description}"
    return text.clean(f"{restart}; {story.outcome(incident)}")


def _what_to_do(status: RunStatus, ledger: Ledger, alive: bool | None) -> list[str]:
    is_dead = status.state(alive) == "DEAD" and not status.queued
    if is_dead and not ledger.state.is_mesh:
        if status.roles:
            return []
        if status.missed:
            return [after_missed_job(status.missed, ledger)]
        return [f"its last known state follows; to resume, submit it again{same_run_dir(ledger)}"]
    advice = advise(ledger, measure(ledger), status)
    if advice:
        return advice
    return ["nothing to do"] if _has_fully_recovered(status, ledger) else []


def _has_fully_recovered(status: RunStatus, ledger: Ledger) -> bool:
    incidents = ledger.incidents.all
    if not incidents or status.ended or status.problems:
        return False
    is_recovering = any(incident.outcome == "open" for incident in incidents)
    is_down = any(row.state == State.FAILED for row in status.replicas)
    return not is_recovering and not is_down


def _replica_details(explained: list[Explained], status: RunStatus, ledger: Ledger) -> list[str]:
    has_several = len(ledger.state.replicas) > 1
    is_in_job = status.ended is None and not status.queued
    details = []
    if has_several or is_in_job:
        details += [_state_line(item, has_several) for item in explained]
    details += [
        results.jit_checkpoint_line(item.jit_checkpoint, has_several) for item in explained if item.jit_checkpoint
    ]
    if has_several and status.weights_equal_at is not None:
        details.append(f"all replicas had the same weights at sync step {status.weights_equal_at}")
    return details


def _state_line(item: Explained, names_replica: bool) -> str:
    subject = f"replica {item.replica}" if names_replica else "the run"
    state = item.state
    if state == State.PARKED and not names_replica:
        state = "WAITING"
    line = f"{with_role(subject, item.role)} is {state}: {item.reason}"
    if item.next:
        line += f"; next: {item.next}"
    return text.clean(line)


def lost_host_lines(state: RunState, is_probed: bool = True) -> list[str]:
    """Lists the nodes that are out of use, each with the reason and whether it may return."""
    output = []
    for host, loss in sorted(state.lost.items()):
        line = f"{host} has been out of use since {text.iso(loss.t)}: {loss.why}"
        outlook = _outlook(host, state, is_probed)
        if outlook is not None:
            line += f"; {outlook}"
        output.append(text.clean(line))
    return output


def _outlook(host: str, state: RunState, is_probed: bool) -> str | None:
    if host in state.removed:
        return "Slurm has removed it from the job, to which it cannot return"
    if state.is_gone(host) or not is_probed:
        return None
    if host in state.bad_links:
        return f"it {link_blame.describe_retry(host, state)}"
    return "it is probed periodically and becomes a spare node if it recovers"


def to_json(explained: list[Explained], lost: Mapping[str, LostHost]) -> dict[str, Any]:
    """Returns the `replicas` and `lost_hosts` keys of `slurm-ft explain --json`."""
    return {
        "replicas": [_replica_json(item) for item in explained],
        "lost_hosts": {host: {"since": text.iso(loss.t), "why": loss.why} for host, loss in lost.items()},
    }


def _replica_json(item: Explained) -> dict[str, Any]:
    fields: dict[str, Any] = {"replica": item.replica}
    if item.role:
        fields["role"] = item.role
    fields.update(state=item.state, reason=item.reason, next=item.next, first_failure=failure_json(item.failure))
    if item.jit_checkpoint:
        fields["jit_checkpoint"] = results.jit_checkpoint_json(item.jit_checkpoint)
    return fields


def failure_json(failure: Failure | None) -> dict[str, Any] | None:
    if failure is None:
        return None
    fields = {
        "time": text.iso(failure.t),
        "what": failure.what,
        "host": failure.host,
        "rank": failure.rank,
        "attempt": failure.attempt,
        "log": failure.log,
        "traceback": failure.traceback,
    }
    if failure.explanation:
        fields["explanation"] = failure.explanation
    return fields


def unhealthy_node_lines(unhealthy: Mapping[str, str], cluster: str = "slurm") -> list[str]:
    """Lists the unhealthy nodes, each with the command to drain it. Only administrators may run that command."""
    if not unhealthy:
        return []
    output = ["", "unhealthy nodes; ask your administrators to check or drain them:"]
    for host, what in sorted(unhealthy.items()):
        reason = text.clean(f"slurm-ft: {what}")  # the prefix shows administrators the source
        command = backend_of(cluster).drain_command(host, reason)
        output.append("  " + text.clean(f"{host}: {what}"))
        output.append(f"      {command}")
    return output
