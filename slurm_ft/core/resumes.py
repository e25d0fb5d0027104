"""Follows which state each attempt has loaded, so that blame.py can tell whether a state keeps training from going on.

Only the controller gives a state up, because only it knows why attempts have ended. It then names the state's training
step in the environment of the next attempts, whose ranks set the state aside.

Known errors, lost nodes, injected faults, stops, time limits and preemptions do not count against a state. Nor does
`Connection closed by peer`, which hides the cause. torchft replicas give up the state in their keepers together, unless
a replica still trains.
"""

from __future__ import annotations

from dataclasses import replace

from slurm_ft.core import known_errors
from slurm_ft.core.checkpoints import SHARED
from slurm_ft.core.events import Event, Kind, get_int
from slurm_ft.core.state import RANKS_RUN, GivenUpState, LoadedState, Replica, RunState, State

DISK = "disk"
PEER = "peer"


def on_phase(replica: Replica, event: Event) -> Replica:
    """Applies a phase that names the source of a state: one that the ranks begin to load, or have resumed from."""
    if replica.state not in RANKS_RUN:
        return replica
    if "loads" in event.data:
        return _begins_to_load(replica, event)
    return _has_resumed(replica, event)


def _begins_to_load(replica: Replica, event: Event) -> Replica:
    step = get_int(event.data, "loads_step")
    if step is None:
        return replica
    return replace(replica, loaded=LoadedState(str(event.data["loads"]), step))


def _has_resumed(replica: Replica, event: Event) -> Replica:
    source = event.data["source"]
    step = get_int(event.data, "source_step")
    if step is None:
        return replica
    if source == PEER:  # it has replaced what the replica had loaded
        return replace(replica, loaded=None)
    has_fallen_back = source == DISK or step != replica.step_to_skip
    if has_fallen_back:
        return replace(replica, step_to_skip=None)
    return replica


def suspected_step(replica: Replica, failure: Event) -> int | None:
    """Returns the training step of the state that may have caused a failure, or None. `replica` is as before it."""
    if failure.kind is not Kind.RANK_FAILED or replica.loaded is None:
        return None
    if failure.data.get("signal") == "SIGTERM":  # a preemption may reach a rank before the controller
        return None
    has_updated_unreported = replica.state is State.TRAINING and replica.furthest is None
    if has_updated_unreported:
        return None
    if known_errors.follows_peer_exit(failure.data):  # this hides the cause, which may be the other rank's node
        return None
    return replica.loaded.step


def has_fallback(replica: Replica, loaded: LoadedState, state: RunState) -> bool:
    """Returns whether the replica is known to have something better than step 0 without the state that it has loaded.

    An ordinary checkpoint is its own fallback: the ranks then leave out what slurm-ft has stored beside it.
    """
    if loaded.source == DISK or state.has_donor:
        return True
    steps = (step for owner, step in state.saved_steps.items() if owner in (SHARED, replica.id))
    return any(step <= loaded.step for step in steps)


def given_up(state: RunState, event: Event) -> RunState:
    """Applies STATE_GIVEN_UP. The failures so far are put down to the state, and no longer make a crash loop."""
    replica = state.replica_of(event)
    step = get_int(event.data, "step")
    if replica is None or step is None:
        return state
    # Without a peer that trains, the others have the same state, and would hand it back.
    is_shared = state.uses_torchft and not state.has_donor
    affected = state.replicas if is_shared else (replica,)
    for each in affected:
        state = state.with_replica(replace(each, loaded=None, given_up=GivenUpState(step, event.t), step_to_skip=step))
    numbers = {each.id for each in affected}
    return replace(state, failures=tuple(past for past in state.failures if past.replica not in numbers))
