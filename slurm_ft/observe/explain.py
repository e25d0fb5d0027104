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
from slurm_ft.observe import jit, story, text
from slurm_ft.observe.advice import advise, same_run_dir
from slurm_ft.observe.goodput import measure
from slurm_ft.observe.incidents import Incident
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.status import RunStatus, explain_all, job_lines, note_lines


@dataclass(frozen=True)
class Explained:
    """The state of one replica, with the reason, the next action, its first failure and its last just-in-time
    checkpoint."""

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
        replica = states.get(row.id)
        next_action = what_next(now, replica, policy, ledger.state) if replica and not ended else ""
        first = next((incident.failure for incident in story.failures_of(row.id, ledger)), None)
        reason = row.reason or reasons.get(row.id) or "reason unknown"
        explained.append(Explained(row.id, row.state, reason, next_action, first, last_jit.get(row.id), row.role))
    return explained


def what_next(now: float, r: Replica, policy: Policy, state: RunState) -> str:
    """Describes the next action for a replica; for a running one, what a failure would trigger. Empty in final
    states, and for a mesh, whose program may have failure handlers."""
    if r.state in FINAL or state.is_mesh:
        return ""
    if r.jit.writing:
        return f"they are stopped when it is complete, or after {policy.jit_timeout:g} s without progress"
    if r.state in RANKS_RUN:
        return f"if {'it' if state.roles else 'a rank'} fails, {_next_restart(now, r, policy, state)}"
    if r.state is State.PARKED:
        return _after_parking(r, state)
    return {
        State.PENDING: "its job step launches on the same nodes",
        State.LAUNCHING: f"its ranks start when all agents have connected, within {policy.launch_timeout:g} s",
        State.READY: "its ranks start",
        State.BROKEN: "its remaining processes are killed, then its ranks restart",
        State.CLEARING: f"its ranks restart once the old processes have exited, within {policy.kill_grace:g} s",
        State.LOST: "its job step is terminated, then a new one launches",
        State.FINISHED: "its job step is terminated",
        State.ENDING: f"it becomes {r.then} when its job step exits",
    }.get(r.state, "")


def _after_parking(replica: Replica, state: RunState) -> str:
    if missing_nodes.is_stranded(replica, state) and state.roles:
        return "it cannot run again in this job"
    if missing_nodes.is_stranded(replica, state):
        return "it runs again in the next job. For that, `slurm-ft stop` the run and submit it with the same --run-dir"
    if any(map(state.is_gone, replica.suspects)):
        return "a new job step launches when enough spare nodes are available"
    returns = "is tried again" if state.bad_links.keys() >= set(replica.suspects) else "returns"
    return f"a new job step launches when its node {returns} or a spare node is available"


def _next_restart(now: float, r: Replica, policy: Policy, state: RunState) -> str:
    for level, budget, description in (
        (IN_PLACE, policy.in_place, "it restarts in place"),
        (BY_STEP, policy.step, "it restarts in a new job step"),
    ):
        count = used(now, r.restarts, level, budget, r.progressed)
        if count < budget.restarts:
            return f"{description} ({count} of {budget.restarts} used in the last {budget.seconds:g} s)"
    spares = lending.with_loans(now, r, state, policy).spares
    has_spare = r.ever_joined and any(host not in state.unhealthy for host in spares)
    return f"{'a spare node replaces its node' if has_spare else 'it is given up'}: all restarts are used up"


def lines(
    explained: list[Explained], status: RunStatus, ledger: Ledger, alive: bool | None = None, queue: str = ""
) -> list[str]:
    """Formats the explanation below the headline. `queue` describes the Slurm state of a job that has not started."""
    failures = [failure for item in explained for failure in story.notable_failures(item.replica, ledger)]
    last = story.last(ledger.incidents.all)
    if last is not None and not failures and (last.failure is None or last not in ledger.incidents.of_job):
        failures.append((story.heading("last", last, ledger), last))
    output = _what_happened(status, ledger, alive, queue)
    for title, incident in failures:
        output += [*story.failure_lines(title, incident), f"  {_recovery(incident)}"]
    output += [f"advice: {text.clean(line)}" for line in _what_to_do(status, ledger, alive)]

    has_several = len(ledger.state.replicas) > 1
    is_in_job = status.ended is None and not status.queued
    details = [_state_line(item, has_several) for item in explained if has_several or is_in_job]
    details += [jit.line(item.jit_checkpoint, has_several) for item in explained if item.jit_checkpoint]
    if status.weights_equal_at is not None and has_several:
        details.append(f"all replicas had the same weights at sync step {status.weights_equal_at}")
    output += ["", *details] if output and details else details
    output += job_lines(status)
    for title, incident in failures:
        if incident.traceback and not story.is_superseded(incident, ledger):
            output += ["", f"output of the {title}:", *story.traceback_lines(incident)]
    return output


def _what_happened(status: RunStatus, ledger: Ledger, alive: bool | None, queue: str) -> list[str]:
    output = story.outcome_lines(status, ledger.end_reason) + note_lines(status)
    if status.queued:
        return output
    may_have_lost_actors = bool(status.roles and (status.warnings or ledger.earlier_warnings))
    if status.started is None:
        what = "the run never started" if status.never_ran else "the run has not started yet"
        output.append(text.clean(f"{what}: {queue}" if queue else what))
    elif status.state(alive) == "DEAD":
        output.append("the run is dead: its job ended, or its head process was killed")
    elif not (ledger.incidents.all or status.problems or status.ended or may_have_lost_actors):
        output.append("nothing has failed")
    return output


def _recovery(incident: Incident) -> str:
    if incident.relaunched_attempt is None:
        return story.outcome(incident)
    restart = " ".join(filter(None, ("restarted", incident.restart_description)))
    source = f", with the state from {incident.source_description}" if incident.source else ""
    return text.clean(f"{restart}{source}; {story.outcome(incident)}")


def _what_to_do(status: RunStatus, ledger: Ledger, alive: bool | None) -> list[str]:
    if status.state(alive) == "DEAD" and not ledger.state.is_mesh and not status.queued:
        if status.roles:
            return []
        return [f"its last known state follows; to resume, submit it again{same_run_dir(ledger)}"]
    incidents = ledger.incidents.all
    advice = advise(ledger, measure(ledger), status)
    has_recovered = bool(incidents) and all(incident.outcome != "open" for incident in incidents) and not status.ended
    is_down = any(row.state == State.FAILED for row in status.replicas)
    return advice or (["nothing to do"] if has_recovered and not is_down and not status.problems else [])


def _state_line(item: Explained, names_replica: bool) -> str:
    subject = f"replica {item.replica}" if names_replica else "the run"
    next_action = f"; next: {item.next}" if item.next else ""
    state = "WAITING" if item.state == State.PARKED and not names_replica else item.state
    return text.clean(f"{with_role(subject, item.role)} is {state}: {item.reason}{next_action}")


def lost_host_lines(state: RunState, is_probed: bool = True) -> list[str]:
    def outlook(host: str) -> str:
        if host in state.removed:
            return "; Slurm has removed it from the job, to which it cannot return"
        if state.is_gone(host) or not is_probed:
            return ""
        if host in state.bad_links:
            return f"; it {link_blame.describe_retry(host, state)}"
        return "; it is probed periodically and becomes a spare node if it recovers"

    return [
        text.clean(f"{host} has been out of use since {text.iso(loss.t)}: {loss.why}{outlook(host)}")
        for host, loss in sorted(state.lost.items())
    ]


def to_json(explained: list[Explained], lost: Mapping[str, LostHost]) -> dict[str, Any]:
    """Returns the `replicas` and `lost_hosts` keys of `slurm-ft explain --json`."""
    return {
        "replicas": [
            {
                "replica": item.replica,
                **({"role": item.role} if item.role else {}),
                "state": item.state,
                "reason": item.reason,
                "next": item.next,
                "first_failure": failure_json(item.failure),
                **({"jit_checkpoint": jit.to_json(item.jit_checkpoint)} if item.jit_checkpoint else {}),
            }
            for item in explained
        ],
        "lost_hosts": {host: {"since": text.iso(x.t), "why": x.why} for host, x in lost.items()},
    }


def failure_json(failure: Failure | None) -> dict[str, Any] | None:
    if failure is None:
        return None
    return {
        "time": text.iso(failure.t),
        "what": failure.what,
        "host": failure.host,
        "rank": failure.rank,
        "attempt": failure.attempt,
        "log": failure.log,
        "traceback": failure.traceback,
        **({"explanation": failure.explanation} if failure.explanation else {}),
    }


def unhealthy_node_lines(unhealthy: Mapping[str, str], cluster: str = "slurm") -> list[str]:
    """Lists the unhealthy nodes, each with the command to drain it. Only administrators may run that command."""
    output = ["", "unhealthy nodes; ask your administrators to check or drain them:"] if unhealthy else []
    for host, what in sorted(unhealthy.items()):
        reason = text.clean(f"slurm-ft: {what}")  # the prefix shows administrators the source
        command = backend_of(cluster).drain_command(host, reason)
        output += [f"  {text.clean(f'{host}: {what}')}", f"      {command}"]
    return output
