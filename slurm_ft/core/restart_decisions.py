"""Decides whether and how a failed replica restarts.

1. A replica whose rank has refused to continue the training is given up at once.
2. Otherwise its remaining ranks are stopped, after their just-in-time checkpoint. After an OOM kill, the keepers then
   give their memory back. After repeated hangs or errors of collectives, the network is tested (network_faults.py).
3. blame.py sums up what is known about the failure, and restart_levels.py picks the cheapest remedy within the budgets:
   in place, in a new job step, or on a spare node.
4. A replica that lacks a node and has no spare is parked for as long as missing_nodes.py allows. Its other nodes
   then serve as spares (lending.py).
5. If nothing else is left and the state that it resumes from may be the cause, that state is given up, once.
6. A replica without a remedy is given up. run_end.py decides what that means for the run.

A restart takes several calls, because each returns one action and the next sees its result.
"""

from __future__ import annotations

from slurm_ft.core import blame, lending, missing_nodes, network_faults
from slurm_ft.core.actions import (
    Choice,
    ClearRanks,
    ContinueWithout,
    Delay,
    EndStep,
    GiveUpState,
    LaunchStep,
    StartRanks,
    WaitForNode,
)
from slurm_ft.core.reasons import Reason
from slurm_ft.core.restart_levels import GIVE_UP, Remedy
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import IN_PLACE, SPARE, Replica, RunState, State
from slurm_ft.core.timeouts import GPU_RELEASE_TIMEOUT, health_check_extension


def decide(now: float, replica: Replica, state: RunState, policy: Policy) -> Choice:
    """Returns the next action for a replica that has failed, and whose job step is not being stopped."""
    if replica.refusal:  # without a grace period, in which the ranks might save the wrong state over the right one
        return EndStep(replica.id, State.FAILED, replica.refusal, 0.0, Reason.REFUSED), replica.refusal
    match replica.state:
        case State.BROKEN:
            what = replica.failure.what if replica.failure else "a rank failed"
            return ClearRanks(replica.id), f"{what}; stopping the remaining ranks"
        case State.CLEARING if replica.jit.writing or now < _clearing_deadline(replica, policy):
            return None, "waiting for the remaining ranks to exit"
        case State.PARKED:
            return _stay_parked(now, replica, state, policy)
    return _apply_remedy(now, replica, state, policy)


def give_up_state(now: float, state: RunState, policy: Policy) -> GiveUpState | None:
    """Returns the action that gives up a resumed state which may cause a replica's failures, or None.

    Call it before run_end.py, because it averts the end of the run.
    """
    if state.stop or state.training_is_finished:
        return None
    for replica in state.replicas:
        can_be_judged = replica.state is State.BROKEN and not replica.awaits_keepers
        if not can_be_judged or replica.loaded is None:
            continue
        if why := blame.why_give_up_state(now, replica, state, policy):
            return GiveUpState(replica.id, replica.loaded.step, why)
    return None


def due(replica: Replica, policy: Policy) -> float:
    """Returns the time at which the replica's backoff ends and it may restart."""
    failure = replica.failure
    if failure is None:
        return replica.since
    failures = replica.streak
    # Progress resets the streak, but not the backoff of a known infrastructure error that keeps recurring.
    if replica.outage and failure.cause:
        failures = replica.outage.failures
    pause = policy.pause(failures)
    if not pause:
        return replica.since
    return max(replica.since, failure.t + pause)


def _clearing_deadline(replica: Replica, policy: Policy) -> float:
    """Returns when to give up on an in-place restart.

    When a just-in-time checkpoint is complete, an agent may still be waiting for a rank that has stalled.
    """
    since = replica.since
    if replica.jit.since and replica.jit.attempt == replica.attempt:
        since = max(since, replica.jit.since + policy.jit_timeout)
    gpu_release = GPU_RELEASE_TIMEOUT if replica.has_gpus else 0.0
    second_check = policy.agent_timeout + health_check_extension(policy) if replica.has_health_check else 0.0
    return since + policy.kill_grace + gpu_release + policy.agent_timeout + second_check


def _apply_remedy(now: float, replica: Replica, state: RunState, policy: Policy) -> Choice:
    """Chooses the next action of the remedy that `blame` selects for a failed replica."""
    what = replica.failure.what if replica.failure else "its job step exited"
    if replica.awaits_keepers:
        return _await_keepers(replica, policy, what)
    if replica.state in network_faults.IDLE and network_faults.needs_test(replica, state):
        return None, f"{what}; testing the network between its nodes"
    remedy, bad_host = blame.remedy(now, replica, state, policy)
    if remedy.level == IN_PLACE:
        return _restart_in_place(now, replica, policy, remedy, what)

    lacks_node = remedy.level != SPARE and _has_lost_node(replica, policy)
    cannot_restart = lacks_node or remedy.level == GIVE_UP
    if cannot_restart and not missing_nodes.may_park(now, replica, state, policy):
        if lacks_node:
            return _give_up(replica, state, policy, f"{what}; no spare node is left")
        exhausted = f"restart budget exhausted after {len(replica.restarts)} restarts"
        return _give_up(replica, state, policy, f"{what}; {exhausted}")

    # All that follows needs a replica without a job step, so that two attempts never run at once.
    if replica.state is not State.PENDING:
        return EndStep(replica.id, State.PENDING, what, policy.kill_grace), f"{what}; relaunching its job step"
    if cannot_restart:
        return WaitForNode(replica.id, what), what
    if remedy.level == SPARE:
        assert bad_host is not None
        offered = lending.with_loans(now, replica, state, policy)
        take = lending.take_spare(replica, bad_host, offered, remedy.trial)
        return take, f"{what}; spare node {take.spare} replaces {bad_host}"
    return _restart_by_step(now, replica, policy, remedy, what)


def _await_keepers(replica: Replica, policy: Policy, what: str) -> Choice:
    if replica.state not in (State.READY, State.PENDING):  # its ranks may still have that memory mapped
        return EndStep(replica.id, State.PENDING, what, policy.kill_grace), f"{what}; relaunching its job step"
    return None, f"{what}; waiting for the keepers to store its state and give their memory back"


def _has_lost_node(replica: Replica, policy: Policy) -> bool:
    """Returns whether one of the replica's nodes counts as lost.

    Missing heartbeats may only mean a hung agent, so one launch is tried on its node before it counts as lost.
    """
    if not replica.suspects:
        return False
    if replica.failure and replica.failure.link:
        return True
    if replica.unreachable:
        return True
    launch_failed_in_outage = replica.outage is not None and replica.launch_failed
    return launch_failed_in_outage and blame.node_is_missing(replica, policy)


def _restart_in_place(now: float, replica: Replica, policy: Policy, remedy: Remedy, what: str) -> Choice:
    at = due(replica, policy)
    if at > now:
        return _delay(replica, at, what), f"{what}; restarting in place in {at - now:.1f} s ({remedy.cost})"
    return StartRanks(replica.id, replica.attempt + 1, IN_PLACE, remedy.free), f"{what}; restarting in place"


def _restart_by_step(now: float, replica: Replica, policy: Policy, remedy: Remedy, what: str) -> Choice:
    at = due(replica, policy)
    if at > now:
        return _delay(replica, at, what), f"{what}; relaunching its job step in {at - now:.1f} s ({remedy.cost})"
    return LaunchStep(replica.id, remedy.free), f"{what}; relaunching its job step ({remedy.cost})"


def _delay(replica: Replica, until: float, why: str) -> Delay | None:
    """Returns the action that records a backoff, or None once it is recorded."""
    return Delay(replica.id, until, why) if replica.due != until else None


def _give_up(replica: Replica, state: RunState, policy: Policy, why: str) -> Choice:
    reason = Reason.NODES_LOST if missing_nodes.lacking(replica, state) else Reason.OTHER
    return EndStep(replica.id, State.FAILED, why, policy.kill_grace, reason), why


def _stay_parked(now: float, replica: Replica, state: RunState, policy: Policy) -> Choice:
    """Keeps a parked replica waiting for a node, or gives it up when it may wait no longer.

    This applies unless `lending.fill_parked` has a node for a replica.
    """
    if not missing_nodes.may_park(now, replica, state, policy):
        return _give_up(replica, state, policy, f"{replica.why}; the missing node did not return")

    shortage = "too few spare nodes are left" if state.spares else "no spare node is left"
    lack = f"{shortage}, and {missing_nodes.describe_wait(replica, state)}"
    waits = f"{replica.why}; {lack}"
    if state.active_count < state.required_replicas(policy.min_replicas):
        return None, f"{waits}; {_describe_pause(state, policy)}"

    status = f"{waits}; the other replicas continue"
    user_knows = replica.is_stranded
    if not user_knows and missing_nodes.is_stranded(replica, state):
        return ContinueWithout(replica.id, lack), status
    return None, status


def _describe_pause(state: RunState, policy: Policy) -> str:
    pause = f"the run pauses for up to {policy.outage_timeout:g} s"
    if len(state.replicas) == 1:
        return pause
    minimum = "min_replica_size" if state.min_replica_size > policy.min_replicas else "--min-replicas"
    return f"below {minimum} {pause}"
