"""Applies an event to the state of a run, as a pure function.

    state = observe(state, event)

This is the only way in which the state changes, so replaying the log gives exactly what the controller had. Stored runs
are replayed too: a field that an earlier release did not write must be read with a default.

`RUN_HANDLERS` has the events that concern the whole run. Any other event goes through its replica's state machine
(replica_transitions.py), and then updates the run's failures (failure_history.py) and nodes (host_transitions.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import reduce

from slurm_ft.core import (
    failure_history,
    host_transitions,
    job_transitions,
    move_transitions,
    network_faults,
    nonfinite,
    notes,
    phases,
    replenish_state,
    resumes,
    rollbacks,
    root_cause,
    saves,
)
from slurm_ft.core.checkpoints import owner_of
from slurm_ft.core.commits import from_record
from slurm_ft.core.events import Event, Kind, fast_replace, get_int, get_reason, occurred_at
from slurm_ft.core.phases import AFTER_TRAINING, TRAIN
from slurm_ft.core.reasons import WRONG_TRAINING, Reason
from slurm_ft.core.replica_transitions import (
    MESH_TRANSITIONS,
    TRANSITIONS,
    is_stale,
    ran_long,
    ranks_taken_over,
    stopped_serving,
)
from slurm_ft.core.rollback_state import LossRise
from slurm_ft.core.state import RANKS_RUN, Divergence, FinalModel, Replica, RunState, SavedState, State
from slurm_ft.errors import EXIT_TRY_AGAIN

EXIT_SIGTERM = 143
NO_NODES_AT_START = "the run's first job has no nodes for it"
NO_JOB_YET = "no job of the run has nodes for it yet"


def fold(events: Iterable[Event]) -> RunState:
    """Replays events and returns the resulting state."""
    return reduce(observe, events, RunState())


def observe(state: RunState, event: Event) -> RunState:
    """Returns the state after this event. Never raises for an event that the controller can log."""
    if event.kind in RUN_HANDLERS:
        return RUN_HANDLERS[event.kind](state, event)
    if event.kind in (Kind.HOST_UNFIT, Kind.HOST_FIT):  # these may concern a spare, which has no replica
        state = host_transitions.health_checked(state, event)
    replica = state.replica_of(event)
    if replica is None or is_stale(replica, event):
        return state
    return _apply_to_replica(state, replica, event)


# --- Events of the whole run -----------------------------------------------------------------------------------------


def _run_started(_: RunState, event: Event) -> RunState:
    """Starts a session afresh. Whatever it inherits from an earlier one is in the event."""
    data = event.data
    # A requeued run continues its numbering, so that no attempt's files are overwritten.
    attempts = data.get("attempts", {})
    steps = data.get("steps", {})
    ranks_per_host = int(data["ranks_per_host"])
    array = str(data["job_id"]) if data.get("jobs") else ""
    why_vacant = NO_JOB_YET if array else NO_NODES_AT_START
    replicas = tuple(
        Replica(
            id=number,
            hosts=tuple(hosts),
            vacant_nodes=0 if hosts else int(data.get("replica_size") or len(data["replicas"][0])),
            state=State.PENDING if hosts else State.PARKED,
            why="" if hosts else why_vacant,
            ranks_per_host=ranks_per_host,
            since=event.t,
            attempt=int(attempts.get(str(number), 0)),
            step=int(steps.get(str(number), 0)),
        )
        for number, hosts in enumerate(data["replicas"])
    )
    return RunState(
        replicas,
        started=event.t,
        spares=tuple(data.get("spares", ())),
        saved_steps={int(owner): step for owner, step in data.get("saved_steps", {}).items()},
        uses_torchft=bool(data.get("torchft")),  # a shared run that resumes at the last step forms no quorum
        trained=bool(data.get("trained")),
        trained_earlier=bool(data.get("trained")),
        differed_earlier=bool(data.get("differed")),
        faulty=frozenset(data.get("bad_hosts", ())),
        is_mesh=bool(data.get("mesh")),
        synced_earlier=bool(data.get("synced")),
        roles=tuple(data.get("roles", ())),
        tests_pairs=bool(data.get("tests_pairs")),
        is_requeued=bool(data.get("restart")),
        submissions=replenish_state.Submissions.at_start(event),
        array=array,
        can_roll_back=bool(data.get("can_roll_back")),
        loss_rise=LossRise.of(data["loss_rise"]) if data.get("loss_rise") else None,
    )


def _submission(state: RunState, event: Event) -> RunState:
    return replace(state, submissions=replenish_state.HANDLERS[event.kind](state.submissions, event))


def _stop_requested(state: RunState, event: Event) -> RunState:
    data = event.data
    if "within" in data:
        state = _with_save_deadline(state, event)
    if state.stop and not _overrides_stop(state, event):
        return state
    return replace(
        state,
        stop=str(data["why"]),
        stop_code=int(data["code"]),
        stop_reason=get_reason(data),
        giving_up=bool(data.get("giving_up")),
    )


def _with_save_deadline(state: RunState, stop: Event) -> RunState:
    """Applies the deadline of a stop request to the open checkpoint request, if any."""
    save = state.save
    if save is None:
        return state
    due = stop.t + float(stop.data["within"])
    if state.giving_up:  # a time limit shortens the wait for a checkpoint
        return replace(state, save=replace(save, due=min(save.due, due)), giving_up=False)
    if state.stop:
        return state
    return replace(state, save=replace(save, due=due))


def _overrides_stop(state: RunState, stop: Event) -> bool:
    """Returns whether a stop request replaces the stop in progress.

    The first request wins, except that a user's stop overrides a stop that would requeue the job, and a preemption
    explains a stop that a signal has begun. A wrong training must be neither requeued nor taken for merely stopped.
    """
    reason = get_reason(stop.data)
    if reason in WRONG_TRAINING:
        return state.stop_reason not in WRONG_TRAINING
    cancels_recovery = state.stop_reason is Reason.NODES_LOST and int(stop.data["code"]) > 128  # scancel or Ctrl-C
    is_by_user = reason is Reason.USER_STOP or cancels_recovery
    if is_by_user and state.stop_code == EXIT_TRY_AGAIN:
        return True
    follows_signal = state.stop_reason is Reason.OTHER and state.stop_code in (EXIT_TRY_AGAIN, EXIT_SIGTERM)
    return follows_signal and reason is Reason.PREEMPTED


def _checkpoint(state: RunState, event: Event) -> RunState:
    state = replace(state, writes=state.writes.observe(event))
    if not event.data.get("complete"):
        return state
    if event.data.get("final"):
        state = replace(state, interrupted_write=None)
    step = get_int(event.data, "step")
    if step is None:
        return state
    return _checkpoint_completed(state, event, step)


def _checkpoint_completed(state: RunState, event: Event, step: int) -> RunState:
    """Records what a restart could load from the checkpoint of training step `step`."""
    state = replace(state, saved_steps={**state.saved_steps, owner_of(event): step})
    writer = state.replica_of(event)
    if writer is None or not state.uses_torchft:
        return state
    # A writer may have trained on during a background write, and a sync step may span many training steps.
    state = replace(state, saved_state=SavedState(min(step, writer.held_steps), state.running))
    if event.data.get("final") and event.data.get("format") == "dcp":
        return _final_model(state, writer, step, event.data.get("model", ""))
    return state


def _final_model(state: RunState, writer: Replica, step: int, path: str) -> RunState:
    sync_steps = max(step, writer.held_steps)  # the script may have loaded its best checkpoint
    paths: tuple[str, ...] = (path,)
    earlier = state.final_model
    if earlier is not None and earlier.sync_steps == sync_steps:
        paths = (*earlier.paths, path)
    return replace(state, final_model=FinalModel(paths, sync_steps, writer.id))


def _jit(state: RunState, event: Event) -> RunState:
    replica = state.replica_of(event)
    if replica is None:
        return state
    return state.with_replica(replace(replica, jit=replica.jit.observe(event)))


def _save_requested(state: RunState, event: Event) -> RunState:
    return replace(job_transitions.save_requested(state, event), save=saves.requested(event))


def _save_response(state: RunState, event: Event) -> RunState:
    if state.save is None:
        return state
    state = replace(state, save=saves.observe(state.save, event))
    return job_transitions.save_answered(state, event)


def _layout(state: RunState, event: Event) -> RunState:
    if event.data.get("relaunch"):
        return replace(state, relaunch=int(event.data["replicas"]))
    return replace(state, layout_confirmed=True)


def _weights(state: RunState, event: Event) -> RunState:
    data = event.data
    outliers = tuple((int(replica), int(rank)) for replica, rank in data.get("odd", ()))
    if not outliers:
        return replace(state, divergence=None)
    divergence = Divergence(
        step=int(data["step"]),
        odd=outliers,
        clear=bool(data["clear"]),
        within=bool(data["within"]),
        equal_at=data["equal_at"],
        what=data["what"],
        then=str(data.get("then", "note")),
    )
    return replace(state, divergence=divergence)


def _commits(state: RunState, event: Event) -> RunState:
    replicas = list(state.replicas)
    committers: list[int] = []
    for numbers, batch in from_record(event):
        if not batch.committed:
            continue
        committers += numbers
        train_step = batch.train[1] if batch.train else None
        for number in numbers:
            if number < len(replicas):
                replicas[number] = _with_commits(replicas[number], batch.first, batch.last, batch.quorum_id, train_step)
    return _after_commits(replace(state, replicas=tuple(replicas)), committers)


def _held_back(state: RunState, event: Event) -> RunState:
    held = event.data.get("replicas", ())
    for replica in state.replicas:
        if replica.id in held and replica.writing:  # it trains again, but will have no commit that ends the phase
            state = state.with_replica(replace(replica, phases=dict.fromkeys(replica.phases, TRAIN)))
    if event.data.get("may_write"):
        state = replace(state, held_writers=state.held_writers.union(held))
    return state


def _after_commits(state: RunState, replicas: Iterable[int]) -> RunState:
    """Applies what follows for the run from a commit of these replicas."""
    if state.held_writers and not _has_departures(state):  # then only a heal can have let them commit
        state = replace(state, held_writers=state.held_writers.difference(replicas))
    return host_transitions.links_proven(state)


def _has_departures(state: RunState) -> bool:
    """Returns whether a replica has finished, or has left the training."""
    return state.first_done is not None or any(replica.has_left for replica in state.replicas)


def _save_ended(state: RunState, event: Event) -> RunState:
    state = job_transitions.save_ended(state, event)
    return replace(move_transitions.save_ended(state, event), save=None)


def _phases(state: RunState, event: Event) -> RunState:
    return _set_phases(state, phases.from_record(event))


RUN_HANDLERS: Mapping[Kind, Callable[[RunState, Event], RunState]] = {
    Kind.RUN_STARTED: _run_started,
    Kind.CONTROLLER_STARTED: lambda state, event: replace(state, head_host=str(event.data.get("host", ""))),
    Kind.STOP_REQUESTED: _stop_requested,
    Kind.RUN_ENDED: lambda state, event: replace(state, ended=int(event.data["code"])),
    Kind.QUORUM: lambda state, _: replace(state, uses_torchft=True),
    Kind.COMMITS: _commits,
    Kind.HELD_BACK: _held_back,
    Kind.PHASES: _phases,
    Kind.BATCHES: lambda state, _: replace(state, can_roll_back=True),  # only `titan` counts them
    Kind.SEPARATE: lambda state, _: replace(state, separate=True),
    Kind.LAYOUT: _layout,
    Kind.WEIGHTS: _weights,
    Kind.NONFINITE: nonfinite.observe,
    Kind.SAVE_REQUESTED: _save_requested,
    Kind.SAVE_ASKED: _save_response,
    Kind.SAVED: _save_response,
    Kind.SAVE_PAUSED: _save_response,
    Kind.SAVE_EXTENDED: _save_response,
    Kind.SAVE_ENDED: _save_ended,
    Kind.CHECKPOINT_STARTED: _checkpoint,
    Kind.CHECKPOINT_ENDED: _checkpoint,
    Kind.JIT_STARTED: _jit,
    Kind.JIT_ENDED: lambda state, event: move_transitions.jit_ended(_jit(state, event), event),
    Kind.STATE_GIVEN_UP: resumes.given_up,
    Kind.QUORUM_LOWERED: lambda state, _: replace(state, quorum_lowered=True),
    **host_transitions.HANDLERS,
    **job_transitions.HANDLERS,
    **move_transitions.HANDLERS,
    **rollbacks.HANDLERS,
    **dict.fromkeys(replenish_state.HANDLERS, _submission),
}


# --- Events of one replica -------------------------------------------------------------------------------------------


def _apply_to_replica(state: RunState, replica: Replica, event: Event) -> RunState:
    data = event.data
    # These events are not in the state machine: they apply in any state, or never change it.
    match event.kind:
        case Kind.COMMIT:
            state = state.with_replica(_voted(replica, event))
            return _after_commits(state, [replica.id]) if data.get("committed") else state
        case Kind.PROGRESS:
            return state.with_replica(_with_training_step(replica, data.get("step")))
        case Kind.PHASE:
            return _phase(state, replica, event)
        case Kind.MEMORY_RELEASED:
            return failure_history.memory_released(state, replica, event)
        case Kind.NETWORK_TESTED:
            return network_faults.tested(state, replica, event)
        case Kind.NOTE if notes.topic(event) is notes.Topic.REPEATS:
            return state.with_replica(replace(replica, repeated_steps=notes.repeated_steps_of(event)))
        case Kind.WEIGHTS_SAVED:
            return state.with_replica(replace(replica, has_saved_weights=True))
        case Kind.LOOP:
            return replace(state, uses_steps=True, can_roll_back=True).with_replica(
                replace(replica, has_left_loop=bool(data.get("has_left")))
            )
        case Kind.MEMBER | Kind.MEMBER_LEFT:
            return _membership(state, replica, event)
        case Kind.RANKS_STARTED if "meet" in data:
            return state.with_replica(ranks_taken_over(replica, event))
        case Kind.RANK_DONE | Kind.RANK_FAILED | Kind.AGENT_LOST if replica.only_serves:
            return state.with_replica(stopped_serving(replica, event))
        case Kind.STEP_EXITED if replica.state is State.LAUNCHING and state.departure_of(replica):  # no failed launch
            return state.with_replica(replica.to(State.PENDING, event.t, pid=None, agents={}))
        case Kind.RANK_DONE if state.has_sigterm_of_its_job(replica):  # the training goes on without it
            return state.with_replica(replace(replica, done_ranks=replica.done_ranks | {int(data["rank"])}))

    if event.kind is Kind.AGENT_JOINED:  # an agent connects only after its node has passed the health check
        state = host_transitions.health_checked(state, event)
    elif event.kind is Kind.RANK_DONE:
        leaving = _ranks_leaving_phase(replica, int(data["rank"]))
        state = _set_phases(state, [(replica.id, rank, "") for rank in leaving])
    before = state.replicas[replica.id]
    state = _transition(state, before, event)
    revised = root_cause.revise(before, state.replicas[replica.id], event, state.unhealthy)
    if revised is None:
        return state
    return failure_history.revise(state, before, revised, event)


def _transition(state: RunState, before: Replica, event: Event) -> RunState:
    """Runs the replica's state machine, and applies the consequences for the run."""
    table = MESH_TRANSITIONS if state.is_mesh else TRANSITIONS
    handler = table[before.state].get(event.kind)
    if handler is None:
        return state
    after = handler(before, event)
    if not state.trained and _shows_progress(before, after, event):
        state = replace(state, trained=True)
    after = failure_history.track_outage(before, after, event, state.trained)
    state = state.with_replica(after)

    if event.kind is Kind.STEP_ENDING and after.reason_code is Reason.MOVE:  # planned, so nothing has failed
        return move_transitions.update_current(state, stopped=True)
    state = failure_history.record(state, before, after, event)
    if event.kind is Kind.HOST_REPLACED:
        return host_transitions.spare_taken(state, before, event)
    if event.kind is Kind.PARKED:
        return host_transitions.parked(state, before, event)
    return _track_completion(state, after, event)


def _shows_progress(before: Replica, after: Replica, event: Event) -> bool:
    """Returns whether the replica has reported progress, or is stopped after so long that it must have made some."""
    if after.ever_joined:
        return True
    return event.kind is Kind.STEP_ENDING and ran_long(before, event)


def _is_told_to_exit(state: RunState, replica: Replica) -> bool:
    """Returns whether the replica's ranks know that the run is stopping."""
    if state.stop_reason is Reason.PREEMPTED:  # Slurm's own SIGTERM may have reached them
        return True
    if not state.stop or state.save is None:
        return False
    return state.save.asked(replica.id, replica.attempt) and not _had_left_before(state.save, replica)


def _had_left_before(save: saves.PendingSave, replica: Replica) -> bool:
    """Returns whether the replica's script had shut its Manager down before any request, and has ignored this one."""
    is_first_request = not save.repeats
    has_noticed = bool(save.signalled or save.parts_of(replica.id))
    return replica.has_left and replica.left_at < save.began and is_first_request and not has_noticed


def _track_completion(state: RunState, replica: Replica, event: Event) -> RunState:
    """Records whether a replica has finished the training, or exits with code 0 only because the run is stopping."""
    if event.kind is Kind.RANK_DONE and _is_told_to_exit(state, replica):
        return replace(state, left=state.left | {replica.id})
    if replica.serving_ranks:
        state = replace(state, returns_results=True)
    if replica.state is State.FINISHED:
        state = replace(state, last_departure=event.t)
    if state.first_done is None and replica.state in (State.FINISHED, State.DONE):
        writers = frozenset(other.id for other in state.replicas if other.writing)
        return replace(state, first_done=event.t, late_writers=writers)
    return state


def _membership(state: RunState, replica: Replica, event: Event) -> RunState:
    """Records that a replica has created its torchft Manager, or has shut it down."""
    has_left = event.kind is Kind.MEMBER_LEFT
    is_current = event.data.get("attempt") == replica.attempt
    if is_current and has_left != replica.has_left:
        state = state.with_replica(replace(replica, has_left=has_left, left_at=event.t))
        if has_left:
            state = replace(state, last_departure=event.t)
    if size := get_int(event.data, "min_replica_size"):
        state = replace(state, min_replica_size=size)
    if not has_left and replica.state is State.RUNNING:
        startup = occurred_at(event) - replica.since
        state = replace(state, longest_startup=max(state.longest_startup, startup))
    return state


def _voted(replica: Replica, event: Event) -> Replica:
    replica = _with_training_step(replica, event.data.get("train_step"))
    step = event.data.get("step")
    if event.data.get("committed") and isinstance(step, int):
        return _with_commits(replica, step, step, get_int(event.data, "quorum_id"), None)
    return replica


def _with_commits(replica: Replica, first: int, last: int, quorum: int | None, train_step: int | None) -> Replica:
    """Returns the replica after it has committed the sync steps from `first` to `last` in one quorum."""
    phases = replica.phases
    has_advanced = replica.committed is not None and last > replica.committed
    if has_advanced and replica.writing:  # it trains again, so its checkpoint is finished
        phases = dict.fromkeys(phases, TRAIN)
    if first < last:
        parent_quorum = quorum
    elif replica.committed == first - 1:
        parent_quorum = replica.last_quorum
    else:
        parent_quorum = None
    return fast_replace(
        replica,
        committed=last,
        last_quorum=quorum,
        parent_quorum=parent_quorum,
        furthest=_furthest(replica, train_step),
        phases=phases,
        loaded=None,
    )


def _with_training_step(replica: Replica, step: object) -> Replica:
    """Returns the replica after it has reported a training step. Anything but an integer is ignored."""
    if not isinstance(step, int):
        return replica
    if replica.loaded is not None and step > replica.loaded.step:
        replica = fast_replace(replica, loaded=None)
    furthest = _furthest(replica, step)
    if furthest == replica.furthest:
        return replica
    return fast_replace(replica, furthest=furthest)


def _furthest(replica: Replica, step: int | None) -> int | None:
    if step is None:
        return replica.furthest
    if replica.furthest is None:
        return step
    return max(replica.furthest, step)


def _phase(state: RunState, replica: Replica, event: Event) -> RunState:
    data = event.data
    if data.get("donor") and data.get("attempt") == replica.attempt:
        replica = replace(replica, healed_steps=get_int(data, "source_step") or 0)
    if data.get("source") or data.get("loads"):
        state = state.with_replica(resumes.on_phase(replica, event))
    if phases.is_announcement(data):
        return state
    return _set_phases(state, [(replica.id, int(data.get("rank", 0)), str(data.get("phase", "")))])


def _ranks_leaving_phase(replica: Replica, rank: int) -> set[int]:
    """Returns the ranks whose phase ends when `rank` exits with code 0.

    A node's first rank reports the phase for the whole node, so its phase lasts until the node's last rank exits.
    """
    first = rank - rank % replica.ranks_per_host
    still_running = set(range(first, first + replica.ranks_per_host)) - replica.done_ranks - {rank}
    if still_running:
        return {rank} - {first}
    return {rank, first}


def _set_phases(state: RunState, updates: Iterable[tuple[int, int, str]]) -> RunState:
    """Applies (replica, rank, phase) updates. The phase is '' for a rank that exited with code 0."""
    replicas = list(state.replicas)
    interrupted_write = state.interrupted_write
    for number, rank, phase in updates:
        if number >= len(replicas) or replicas[number].state not in RANKS_RUN | {State.ENDING}:
            continue
        before = replicas[number]
        after = fast_replace(before, phases={**before.phases, rank: phase})
        if phase == AFTER_TRAINING:  # what fails now is the rest of the script
            after = fast_replace(after, loaded=None)
        replicas[number] = after
        if before.writing and not after.writing:  # this checkpoint makes up for the interrupted one
            interrupted_write = None
    return replace(state, replicas=tuple(replicas), interrupted_write=interrupted_write)
