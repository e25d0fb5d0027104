"""`slurm-ft explain`: why each replica is in its state, and what happens next.

Reasons come from `state.json`, or else from running the controller's `decide` on the state in the event log.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from slurm_ft.core.events import Event
from slurm_ft.core.restart_levels import used
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import BY_STEP, FINAL, IN_PLACE, RANKS_RUN, Failure, LostHost, Replica, RunState, State
from slurm_ft.launch.clusters import backend_of
from slurm_ft.observe import jit, text
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.status import RunStatus, explain_all, note_lines
from slurm_ft.observe.text import exit_meaning

TRACEBACK_LINES = 40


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
        first = replica.first_failure if replica else None
        reason = row.reason or reasons.get(row.id) or "reason unknown"
        explained.append(Explained(row.id, row.state, reason, next_action, first, last_jit.get(row.id)))
    return explained


def what_next(now: float, r: Replica, policy: Policy, state: RunState) -> str:
    """Describes the next action for a replica; for a running one, what a failure would trigger. Empty in final
    states, and for a mesh, whose program may have failure handlers."""
    if r.state in FINAL or state.is_mesh:
        return ""
    if r.jit.writing:
        return f"they are stopped when it is complete, or after {policy.jit_timeout:g} s without progress"
    if r.state in RANKS_RUN:
        return f"if a rank fails, {_next_restart(now, r, policy, state)}"
    return {
        State.PENDING: "its job step launches on the same nodes",
        State.PARKED: "a new job step launches when its node returns or a spare node is available",
        State.LAUNCHING: f"its ranks start when all agents have connected, within {policy.launch_timeout:g} s",
        State.READY: "its ranks start",
        State.BROKEN: "its remaining processes are killed, then its ranks restart",
        State.CLEARING: f"its ranks restart once the old processes have exited, within {policy.kill_grace:g} s",
        State.LOST: "its job step is terminated, then a new one launches",
        State.FINISHED: "its job step is terminated",
        State.ENDING: f"it becomes {r.then} when its job step exits",
    }.get(r.state, "")


def _next_restart(now: float, r: Replica, policy: Policy, state: RunState) -> str:
    for level, budget, description in (
        (IN_PLACE, policy.in_place, "the replica restarts in place"),
        (BY_STEP, policy.step, "the replica restarts in a new job step"),
    ):
        count = used(now, r.restarts, level, budget, r.progressed)
        if count < budget.restarts:
            return f"{description} ({count} of {budget.restarts} used in the last {budget.seconds:g} s)"
    has_spare = r.ever_joined and any(host not in state.unhealthy for host in state.spares)
    return f"{'a spare node replaces its node' if has_spare else 'the replica is given up'}: all restarts are used up"


def failure_lines(replica: int, failure: Failure) -> list[str]:
    """Formats a replica's first failure, with its node, log path and traceback."""
    names_its_node = failure.rank is None and failure.host in failure.what.split()
    where = f" on {failure.host}" if failure.host and not names_its_node else ""
    when = f", attempt {failure.attempt}" if failure.attempt else ""  # the failure of a node or a launch has none
    lines = [text.clean(f"first failure of replica {replica}: {failure.what}{where}{when}")]
    if failure.log:
        lines.append(f"  log: {text.clean(failure.log)}")
    traceback = failure.traceback.rstrip().splitlines()
    if len(traceback) > TRACEBACK_LINES:
        lines.append(f"  ... {len(traceback) - TRACEBACK_LINES} lines omitted")
    return lines + ["  " + text.clean(line.replace("\t", "    ")) for line in traceback[-TRACEBACK_LINES:]]


def lines(explained: list[Explained], status: RunStatus, alive: bool | None = None, queue: str = "") -> list[str]:
    """Formats the explanation below the headline. `queue` describes the Slurm state of a job that has not started."""
    output = note_lines(status)
    if status.started is None:
        output.append(text.clean(f"the run has not started yet{f': {queue}' if queue else ''}"))
    elif status.ended is None and alive is False:
        output.append("the run is dead: its job ended, or its head process was killed")
        output.append("its last known state follows; to resume, submit it again with the same --run-dir")
    for item in explained:
        next_action = f"; next: {item.next}" if item.next else ""
        output.append(text.clean(f"replica {item.replica} is {item.state}: {item.reason}{next_action}"))
    output += [jit.line(item.jit_checkpoint) for item in explained if item.jit_checkpoint]
    if status.weights_equal_at is not None:
        output.append(f"all replicas had the same weights at sync step {status.weights_equal_at}")
    for item in explained:
        if item.failure is not None:
            output += ["", *failure_lines(item.replica, item.failure)]
    if status.ended is not None:
        output += ["", f"exit code {status.ended}: {exit_meaning(status.ended)}"]
    return output


def lost_host_lines(lost: Mapping[str, LostHost]) -> list[str]:
    return [
        text.clean(
            f"{host} has been out of use since {text.iso(loss.t)}: {loss.why}"
            + ("; it is probed periodically and becomes a spare node if it recovers" if loss.away else "")
        )
        for host, loss in sorted(lost.items())
    ]


def to_json(explained: list[Explained], lost: Mapping[str, LostHost]) -> dict[str, Any]:
    """Returns the `replicas` and `lost_hosts` keys of `slurm-ft explain --json`."""
    return {
        "replicas": [
            {
                "replica": item.replica,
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
    }


def unhealthy_node_lines(unhealthy: Mapping[str, str], cluster: str = "slurm") -> list[str]:
    """Lists the unhealthy nodes, each with the command to drain it. Only administrators may run that command."""
    output = ["", "unhealthy nodes; ask your administrators to check or drain them:"] if unhealthy else []
    for host, what in sorted(unhealthy.items()):
        reason = text.clean(f"slurm-ft: {what}")  # the prefix shows administrators the source
        command = backend_of(cluster).drain_command(host, reason)
        output += [f"  {text.clean(f'{host}: {what}')}", f"      {command}"]
    return output
