"""Decides from the history of a run whether a node, an outage or the program has caused a replica's failure."""

from __future__ import annotations

from slurm_ft.core import known_errors, repeated_failures, restart_policy
from slurm_ft.core.repeated_failures import PastFailure
from slurm_ft.core.restart_policy import Remedy, Situation
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import SPARE, Replica, RunState, State


def remedy(now: float, r: Replica, state: RunState, policy: Policy) -> tuple[Remedy, str]:
    """Returns the remedy for the replica's last failure, and the node that a spare would replace."""
    bad = _bad_node(now, r, state, policy) if state.spares else ""
    suspect, times = _suspect(r, state) if state.spares else ("", 0)
    # Waiting may cure a storage or network error, which is better than moving to a spare that was found bad.
    can_wait = r.outage and r.failure and r.failure.cause in known_errors.TRANSIENT and not state.good_spare
    situation = Situation(
        r.restarts,
        in_place=r.state in (State.BROKEN, State.READY),
        has_spare=bool(state.spares),
        bad_node=bool(bad),
        one_node=bool(suspect),
        repeats=0 < policy.same_failures <= times and not can_wait,
        trial_since=r.trials.get(suspect),
        outage=r.outage.seconds if r.outage and r.failure and r.outage.last >= r.failure.t else None,
        progressed=r.progressed,
        jit_resume=bool(r.failure and r.failure.jit_resume),
    )
    return restart_policy.choose(now, situation, policy), bad or suspect


def node_is_missing(r: Replica, policy: Policy) -> bool:
    """Returns whether a node of the replica is down. One failed launch does not prove it: a busy Slurm may refuse a job
    step once."""
    refused_once = r.failure and r.failure.launch and not r.failure.unhealthy and r.streak == 1 and policy.step.restarts
    return bool(r.suspects) and not refused_once


def _bad_node(now: float, r: Replica, state: RunState, policy: Policy) -> str:
    if node_is_missing(r, policy):
        return r.suspects[0]
    if r.failure and (r.failure.cause == known_errors.GPU or r.failure.nonfinite) and r.failure.host in r.hosts:
        return r.failure.host
    failing = repeated_failures.failing_hosts(state.failures, now, policy.host)
    deaths = [host for t, host in r.deaths if now - t < policy.step.seconds or t > r.progressed]
    return next((host for host in r.hosts if host in failing or deaths.count(host) > 1), "")


def _suspect(r: Replica, state: RunState) -> tuple[str, int]:
    """Returns the only node on which the last failure has been seen, if any, and how often."""
    host = r.failure.host if r.failure else ""
    if host not in r.hosts:
        return "", 0
    last = next((record for record in reversed(state.failures) if record.replica == r.id), None)
    if last is None or not last.signature:
        return host if r.ever_joined else "", 0
    same = [
        record for record in state.failures if record.signature == last.signature and not state.has_overcome(record)
    ]
    # While a peer trains, the program and the shared services work, and each failing replica may have a bad node.
    if healthy_since := [peer.since for peer in _unaffected(same, state) if peer.state is State.TRAINING]:
        since = min(healthy_since)
        same = [record for record in same if record.replica == r.id and (record.t > since or not record.cause)]
    return (host, len(same)) if all(record.host == host for record in same) else ("", 0)


def _unaffected(failures: list[PastFailure], state: RunState) -> list[Replica]:
    affected = {record.replica for record in failures}
    return [r for r in state.replicas if r.id not in affected]


def persistent_failure(now: float, state: RunState, policy: Policy) -> str:
    """Describes a failure that keeps recurring in most replicas and that neither a spare nor waiting can cure; or
    returns ''. While enough other replicas train, those that fail are restarted or given up one by one."""
    if not state.failures or state.has_overcome(last := state.failures[-1]):
        return ""
    failures = [record for record in state.failures if not state.has_overcome(record)]
    healthy = [r.state for r in _unaffected(failures, state) if r.state in (State.TRAINING, State.FINISHED, State.DONE)]
    if State.TRAINING in healthy and len(healthy) >= policy.min_replicas:
        return ""
    why = repeated_failures.crash_loop(failures, [r.id for r in state.replicas], policy.same_failures)
    r = state.replicas[last.replica]
    if not why or (last.host and last.host not in r.hosts):  # a spare is being tried
        return ""
    in_outage = r.outage and r.outage.last >= last.t and r.outage.seconds < policy.outage_timeout
    return "" if in_outage or remedy(now, r, state, policy)[0].level == SPARE else why
