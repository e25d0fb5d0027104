"""Treats a lasting network fault within a replica as the failure of a node.

The ranks' errors cannot locate it: all ranks time out or hang, and any may report first. So after a hang, a timeout or
a repeated error of a collective, the replica waits while controller/detect/network_test.py tests its nodes in pairs.

- A node at fault counts as lost. A run that needs it is requeued without waiting for its return. When it is tried
  again, the test comes before the ranks.
- If no pair works, that is an outage, even if the ranks only hang.
- If the test passes or cannot run, the failure stays what it was.

link_blame.py has the faults between replicas.

If no node is at fault and collectives still fail after the outage timeout, a run that has trained before is requeued.
"""

from __future__ import annotations

from dataclasses import replace

from slurm_ft.core import host_transitions, known_errors
from slurm_ft.core.events import Event
from slurm_ft.core.repeated_failures import NO_SIGNATURE
from slurm_ft.core.state import FINAL, Failure, Outage, Replica, RunState, State

FAILURES_TO_TEST = 2
"""After a quick failure, the first restart must not wait: it cures most of them. A slow one costs more than a test."""
IDLE = frozenset({State.READY, State.PENDING})
"""The states without ranks. In any other, a test might take GPU memory that they need."""
SIGNATURE = "no two nodes can communicate"


def needs_test(replica: Replica, state: RunState) -> bool:
    """Returns whether the replica's failure is not to be judged before its nodes have been tested."""
    failure = replica.failure
    if failure is None or not _can_test(replica, state):
        return False
    if replica.tested_failure == failure.number:
        retries_bad_node = any(host in state.bad_links for host in replica.hosts)
        return failure.link and retries_bad_node
    if failure.attempt != replica.attempt:
        return False
    return _is_worth_a_test(replica, failure) and _may_be_between_nodes(failure)


def _can_test(replica: Replica, state: RunState) -> bool:
    if state.stop or replica.state in FINAL:
        return False
    has_pair = len(replica.hosts) > 1 and not replica.suspects
    return state.tests_pairs and has_pair


def _is_worth_a_test(replica: Replica, failure: Failure) -> bool:
    failures_in_outage = replica.outage.failures if replica.outage else 0
    return max(replica.streak, failures_in_outage) >= FAILURES_TO_TEST or _was_slow(failure)


def has_bad_node(replica: Replica) -> bool:
    """Returns whether a test has put the replica's last failure down to one of its nodes."""
    failure = replica.failure
    return failure is not None and failure.link and replica.tested_failure == failure.number


def _was_slow(failure: Failure) -> bool:
    return failure.hung or known_errors.is_timeout(_error_of(failure))


def _error_of(failure: Failure) -> dict[str, str]:
    return {"what": failure.what, "traceback": failure.traceback}


def _may_be_between_nodes(failure: Failure) -> bool:
    if failure.link or failure.cause in (known_errors.GPU, known_errors.STORAGE):
        return False
    return failure.hung or known_errors.is_of_collective(_error_of(failure))


def _has_working_settings(replica: Replica, state: RunState) -> bool:
    """Returns whether the run's network settings are known to work.

    A requeued job has the settings of the one before, whereas a new submission may have a mistake in them. The test's
    event tells head/session_progress.py that the ranks were stuck, and so ends a series of such jobs.
    """
    if replica.ever_joined:
        return True
    worked_in_earlier_job = state.trained and state.is_requeued
    return worked_in_earlier_job and replica.tested_failure > 0


def other_nodes_may_help(replica: Replica, state: RunState) -> bool:
    """Returns whether a replica that cannot go on has a network fault of which the place is unknown."""
    failure = replica.failure
    if failure is None or len(replica.hosts) == 1:
        return False
    if failure.cause != known_errors.NETWORK:
        return False
    return _may_be_between_nodes(failure) and _has_working_settings(replica, state)


def tested(state: RunState, replica: Replica, event: Event) -> RunState:
    """Applies NETWORK_TESTED."""
    failure = replica.failure
    if failure is None or replica.state not in IDLE:
        return state
    replica = replace(replica, tested_failure=failure.number)
    if bad := tuple(event.data.get("hosts", ())):
        return _blame_nodes(state, replica, failure, bad, event)
    if failure.link:  # nothing speaks against the node that is tried again
        state = replace(state, bad_links={host: n for host, n in state.bad_links.items() if host not in replica.hosts})
    elif event.data.get("all_fail") and _has_working_settings(replica, state):
        return _with_outage(state, replica, failure, SIGNATURE, event.t)
    return state.with_replica(replica)


def _blame_nodes(state: RunState, replica: Replica, failure: Failure, bad: tuple[str, ...], event: Event) -> RunState:
    """Treats the nodes that the test has found at fault as lost."""
    # Taking a node has counted as a restart, but no rank has started on it.
    restarts = tuple((t, level) for t, level in replica.restarts if t <= failure.t)
    next_state = State.LOST if replica.state is State.READY else replica.state
    replica = replica.to(next_state, event.t, suspects=bad, restarts=restarts)
    failure = replace(failure, what=event.data["what"], host=bad[0], rank=None, link=True, category="link")
    state = host_transitions.links_blamed(state, bad)
    return _with_outage(state, replica, failure, NO_SIGNATURE, event.t)


def _with_outage(state: RunState, replica: Replica, failure: Failure, signature: str, now: float) -> RunState:
    """Puts the failure down to the network, so that it counts neither against the program nor against its state."""
    cause = known_errors.NETWORK
    if last := state.last_failure_of(replica.id):
        state = state.with_past_failure(last, replace(last, signature=signature, cause=cause, resumed=None))
    outage = replace(replica.outage, last=now) if replica.outage else Outage(first=failure.t, last=now)
    replica = replace(replica, failure=replace(failure, cause=cause), outage=outage)
    return state.with_replica(replica)
