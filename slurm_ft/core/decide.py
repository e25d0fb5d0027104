"""Decides the next actions from the state of a run, as a pure function.

    actions, reasons = decide(now, state, policy)

`decide` examines the whole state on every call, so it does not matter which event triggered it. The controller performs
each action (actions.py) and records it as an event, which `transitions.observe` applies like any other.

This module starts and stops replicas, and leaves these questions to others:

    restart_decisions.py    whether and how a failed replica restarts
    missing_nodes.py        how long to wait for a node that is unreachable or down
    lending.py              which nodes a parked replica takes, and when it lends its own
    run_end.py              when the run ends, and with which exit code
    move_decisions.py       when a healthy replica leaves a drained, slow or unwanted node

Before a run fails or ends for lack of nodes, its surviving ranks are asked to save. They get LAST_SAVE_TIMEOUT, or
`save_within` if that is longer, plus `save_timeout` to finish a checkpoint that they have begun. Ranks cannot save
while they wait for a quorum, so below `min_replicas` the Lighthouse is restarted without that minimum. A script with
`on_save` that reports every step, committed or not, then saves its last regular step. Other programs, including
`titan`, may commit with the remaining replicas until they save.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from slurm_ft.core import holders, lending, missing_nodes, move_decisions, restart_decisions, run_end, saves
from slurm_ft.core.actions import (
    Action,
    Choice,
    DropAgent,
    EndSave,
    EndStep,
    LaunchStep,
    LowerQuorum,
    RepeatSave,
    SaveAndStop,
    StartRanks,
    TakeSpare,
)
from slurm_ft.core.reasons import Reason
from slurm_ft.core.request_ids import diverged_writers
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import FINAL, IN_PLACE, RANKS_RUN, Replica, RunState, State

LAST_SAVE_TIMEOUT = 600.0
"""Seconds for the survivors of a run that is given up to start a checkpoint, unless `save_within` is longer."""
ALL_RANKS_DONE = "all ranks exited with code 0"

Decision = tuple[list[Action], dict[int, str]]
"""The actions to perform now, and a status message for each replica that is not simply training."""
RUNS_WORKER_LOOP = "it runs a Monarch worker loop; actors are not watched for hangs"


def decide(now: float, state: RunState, policy: Policy) -> Decision:
    """Returns the actions that are due at `now`, and the replicas' status messages."""
    if state.ended is not None or not state.replicas:
        return [], {}
    if state.relaunch is not None and not state.stop:
        return _end_for_relaunch(state)

    # From here on, `spares` has only the nodes that may be taken. These copies of the state are never stored.
    state = replace(state, spares=tuple(host for host in state.spares if host not in state.unhealthy))
    for_recovery = state
    if not state.spares:
        for_recovery = replace(state, spares=move_decisions.last_resort_spares(state))

    if give_up := restart_decisions.give_up_state(now, for_recovery, policy):
        return [give_up], {give_up.replica: give_up.why}
    why_end = run_end.why_run_must_end(now, for_recovery, policy)
    needs_replicas = not why_end and not state.training_is_finished
    if needs_replicas:
        take = lending.fill_parked(now, for_recovery, policy)
        if take is not None:
            return [take], {take.replica: f"spare node {take.spare} replaces {take.bad}"}
    actions, reasons = _supervise(now, for_recovery, policy, why_end)
    move, move_reasons = move_decisions.decide(now, state, policy, stopping=bool(why_end))
    if move:
        actions = [move]  # the others assume the state before it, so they are left to the next call
    return actions, reasons | move_reasons


def explain(now: float, state: RunState, reasons: Mapping[int, str]) -> dict[int, str]:
    """Adds status messages for the training replicas to those that `decide` returned."""
    training = {
        replica.id: RUNS_WORKER_LOOP if state.roles else f"training for {now - replica.since:.0f} s"
        for replica in state.replicas
        if replica.state is State.TRAINING
    }
    return training | dict(reasons)


def explain_mesh(state: RunState) -> dict[int, str]:
    """Returns the status message of each replica of a process mesh, whose client does not ask `decide`."""

    def reason(replica: Replica) -> str:
        if replica.state in FINAL:
            return replica.why
        if replica.state in RANKS_RUN | {State.FINISHED}:
            caveat = "; not watched for hangs" if replica.state is State.TRAINING else ""
            return f"{replica.ranks} of {replica.ranks} processes are up{caveat}"
        return f"restarting: {replica.failure.what}" if replica.failure else "its processes are starting"

    return {replica.id: reason(replica) for replica in state.replicas}


def is_steady(state: RunState) -> bool:
    """Returns whether no timeout is pending, so that only a new event can change the result of `decide`."""
    if state.save or state.stop or state.first_done is not None:
        return False
    return all(replica.state in RANKS_RUN and not replica.unreachable for replica in state.replicas)


# --- The whole run ---------------------------------------------------------------------------------------------------


def _end_for_relaunch(state: RunState) -> Decision:
    """Kills the ranks without a grace period, in which they might save a checkpoint of the wrong layout."""
    why = "the run is relaunched with another layout"
    active = (replica for replica in state.replicas if replica.state not in FINAL | {State.ENDING})
    actions: list[Action] = [EndStep(replica.id, State.STOPPED, why, 0.0, Reason.RELAUNCH) for replica in active]
    return actions, {replica.id: why for replica in state.replicas}


def _supervise(now: float, state: RunState, policy: Policy, why_end: str | None) -> Decision:
    """Starts, recovers and stops the replicas. `why_end` is None unless the run must end."""
    if why_end and _needs_last_save(state):
        return _save_and_stop(now, state, policy, why_end)

    actions: list[Action] = []
    if _quorum_blocks_save(state, policy) or _quorum_blocks_finish(state, policy):
        actions.append(LowerQuorum())
    if state.save and not _save_is_open(now, state, state.save, policy):
        actions.append(_close_save(now, state, state.save))

    replica_actions, reasons = _choose_for_all(now, state, policy, why_end)
    actions += replica_actions
    if all(replica.state in FINAL for replica in state.replicas):
        actions.append(run_end.verdict(now, state, policy))
    return actions, reasons


def _needs_last_save(state: RunState) -> bool:
    """Returns whether a run that must end has survivors with updates that no checkpoint has, and no stop yet."""
    if state.stop or state.training_is_finished:
        return False
    return bool(state.running)


def _save_and_stop(now: float, state: RunState, policy: Policy, why_end: str) -> Decision:
    """Turns the failure of the run into a stop, which later calls carry out."""
    end = run_end.failure_verdict(now, state, policy)
    why = end.why if end.reason_code is Reason.NODES_LOST else why_end
    stop = SaveAndStop(end.code, why, max(policy.save_within, LAST_SAVE_TIMEOUT), end.reason_code)
    return [stop], {replica.id: replica.why or why for replica in state.replicas}


def _choose_for_all(now: float, state: RunState, policy: Policy, why_end: str | None) -> Decision:
    """Chooses at most one action for each replica. Lower replica numbers get the launches and the spares first."""
    actions: list[Action] = []
    reasons: dict[int, str] = {}
    launches = sum(replica.state is State.LAUNCHING for replica in state.replicas)
    is_ending = bool(why_end) or state.first_done is not None
    for replica in state.replicas:
        needs_attention = is_ending or replica.unreachable or replica.jit.writing
        if replica.state is State.TRAINING and not needs_attention:
            continue  # the common case, which must stay cheap for a thousand replicas
        action, reason = _choose(now, replica, state, policy, why_end)
        if replica.jit.writing:
            reason = f"its ranks have been writing a just-in-time checkpoint for {now - replica.jit.since:.0f} s"
        if isinstance(action, LaunchStep):
            launches += 1
            if launches > policy.launches_at_once:
                action = None
                reason = f"its job step is queued behind {policy.launches_at_once} other launches"
        reasons[replica.id] = reason
        if action is not None:
            actions.append(action)
            if isinstance(action, TakeSpare | DropAgent) and state.parked:
                break  # the next call sees which nodes are left to borrow
            state = _reserve_spares(state, replica, action)
    return actions, reasons


def _reserve_spares(state: RunState, replica: Replica, action: Action) -> RunState:
    """Hides from later replicas all the spares that this one will need: two incomplete replicas train nothing."""
    if isinstance(action, TakeSpare):
        others = tuple(host for host in state.spares if host != action.spare)
        still_needed = max(0, len(replica.suspects) - 1)
        return replace(state, spares=others[still_needed:])
    if isinstance(action, DropAgent):
        return replace(state, spares=state.spares[len(replica.unreachable) :])
    return state


def _save_is_open(now: float, state: RunState, save: saves.PendingSave, policy: Policy) -> bool:
    """Returns whether to keep waiting for a checkpoint request. A stop also waits for other checkpoints in progress."""
    # No time limit is near when the run is given up, so a checkpoint that has begun may take longer.
    may_overrun = state.giving_up and now < save.due + policy.save_timeout
    if may_overrun and any(_is_still_saving(replica, state, save) for replica in state.replicas):
        return True
    stop_has_time = bool(state.stop) and now < save.due
    if stop_has_time and _expects_checkpoint(state, save):
        return True
    pending = {number for number, _ in saves.waits_for(save, state.running, now, bool(state.stop))}
    return bool(pending) and _is_worth_waiting_for(pending, state, save, policy)


def _expects_checkpoint(state: RunState, save: saves.PendingSave) -> bool:
    """Returns whether a checkpoint or a snapshot is being written, or is about to be."""
    if state.writes.active(state.running) or state.awaited_snapshots:
        return True
    # The final model is between two writers. Its holders may take no requests, and exit once all have given it up.
    has_exits = bool(state.left) or state.training_is_finished
    is_handed_over = bool(state.writes.final_error) and state.has_donor and not has_exits
    return is_handed_over and not save.answers


def _is_worth_waiting_for(pending: set[int], state: RunState, save: saves.PendingSave, policy: Policy) -> bool:
    """Returns whether the replicas that have not answered a checkpoint request may still add something to it."""
    if not state.uses_torchft:
        return True
    if pending <= holders.outdated_for_good(state):
        return False
    if any(state.replicas[number].committed is not None for number in pending):
        return True
    # A replica that is still joining adds nothing to a complete checkpoint, and has nothing to save without a quorum.
    return not _will_never_train(state, policy) and not saves.outcome(save, True).complete


def _will_never_train(state: RunState, policy: Policy) -> bool:
    """Returns whether a stopping run has no training state, and too few running replicas for a quorum."""
    running = [state.replicas[number] for number in state.running]
    if not state.stop or len(running) >= policy.min_replicas:
        return False
    return not any(replica.state is State.TRAINING or replica.healed_steps for replica in running)


def _is_still_saving(replica: Replica, state: RunState, save: saves.PendingSave) -> bool:
    """Returns whether the replica is still working on a checkpoint.

    An exception leaves the phase as it is, also for the next request. So after a failed write, only a reported write
    counts.
    """
    if any(part.error for part in save.parts_of(replica.id)):
        return False
    if replica.id in state.writes.failed:
        return state.is_writing(replica)
    return state.is_saving(replica)


def _close_save(now: float, state: RunState, save: saves.PendingSave) -> EndSave | RepeatSave:
    """Ends a checkpoint request, or repeats it if its writer was lost and time remains."""
    trained = [number for number in state.running if state.replicas[number].held_steps]
    if _may_repeat_save(now, state, save) and saves.has_lost_writer(save, trained):
        return RepeatSave(save)
    if state.awaited_snapshots:
        save = replace(save, snapshot_error=saves.NO_SNAPSHOT_IN_TIME)
    return EndSave(save.id, saves.outcome(save, state.is_one_training))


def _may_repeat_save(now: float, state: RunState, save: saves.PendingSave) -> bool:
    if not state.uses_torchft or state.training_is_finished:
        return False
    if diverged_writers(save.id):  # no other replica has these states
        return False
    move = state.moves.current
    if move is not None and move.id == save.id:
        return False
    return now < save.due and save.repeats < saves.MAX_REPEATS


def _quorum_blocks_save(state: RunState, policy: Policy) -> bool:
    """Returns whether the survivors of a stopping run are too few for the quorum that their checkpoint needs."""
    is_saving_for_stop = state.stop and state.save and state.save.ranks
    has_minimum = state.uses_torchft and not state.quorum_lowered
    if not is_saving_for_stop or not has_minimum:
        return False
    present = [replica for replica in state.replicas if replica.id in state.left or replica.is_donor]
    present = [replica for replica in present if not replica.has_left_loop]  # that one answers no request
    if len(present) >= policy.min_replicas:
        return False
    is_training = any(replica.state is State.TRAINING for replica in present)
    was_healed = any(state.replicas[number].healed_steps for number in state.running)
    return is_training or was_healed


def _quorum_blocks_finish(state: RunState, policy: Policy) -> bool:
    """Returns whether a late replica 0 cannot form the quorum in which it learns that the training has ended."""
    is_late = holders.final_model_for(state.replicas[0], state) is not None
    return is_late and policy.min_replicas > 1 and not state.quorum_lowered


# --- One replica -----------------------------------------------------------------------------------------------------


def _choose(now: float, replica: Replica, state: RunState, policy: Policy, why_end: str | None) -> Choice:
    """Returns the replica's next action. The cases are in order of precedence."""
    if replica.state in FINAL:
        default = ALL_RANKS_DONE if replica.state is State.DONE else "it was stopped"
        return None, replica.why or default
    if replica.state is State.ENDING:
        return None, f"stopping its job step: {replica.why}"
    if replica.refusal:  # also during a stop, whose grace period it must not get
        return restart_decisions.decide(now, replica, state, policy)
    if replica.state is State.FINISHED:
        return _end_finished(replica, state, policy)
    if missing_nodes.must_drop_agent(now, replica, state, policy):
        first_host = next(iter(replica.unreachable))
        return DropAgent(replica.id, first_host), f"{', '.join(replica.unreachable)} is unreachable"
    if stop := _stop(now, replica, state, policy, why_end):
        return stop
    return _advance(now, replica, state, policy)


def _end_finished(replica: Replica, state: RunState, policy: Policy) -> Choice:
    if replica.id in state.left:  # its ranks exited because of the stop, and not at the end of the training
        return EndStep(replica.id, State.STOPPED, state.stop, policy.stop_grace, state.stop_reason), state.stop
    if replica.only_serves and not state.stop:
        return None, "the training has finished, and its processes wait for calls"
    return EndStep(replica.id, State.DONE, ALL_RANKS_DONE, policy.stop_grace), ALL_RANKS_DONE


def _stop(now: float, replica: Replica, state: RunState, policy: Policy, why_end: str | None) -> Choice | None:
    """Stops a replica that the run no longer needs. Returns None if it stays in the run."""
    # Once a torchft run is finished, the number of replicas no longer matters, and a writer may finish.
    why = state.stop if state.training_is_finished else why_end
    reason = state.stop_reason
    if not why:
        why = run_end.why_left_behind(now, replica, state, policy)
        reason = Reason.PEERS_FINISHED
    if not why:
        return None
    if replica.id in state.cut_off and not state.is_saving(replica):
        return EndStep(replica.id, State.STOPPED, why, policy.kill_grace, reason), why
    if state.stop and state.save and replica.state in RANKS_RUN:
        return None, f"{why}; the ranks have {max(0.0, state.save.due - now):.0f} s left to save a checkpoint"
    grace = policy.stop_grace if replica.state in RANKS_RUN else policy.kill_grace
    return EndStep(replica.id, State.STOPPED, why, grace, reason), why


def _advance(now: float, replica: Replica, state: RunState, policy: Policy) -> Choice:
    """Returns the next action for a replica that stays in the run."""
    match replica.state:
        case State.PENDING if now < replica.launch_at:
            return None, f"the scheduler does not respond; retrying the launch in {replica.launch_at - now:.1f} s"
        case State.PENDING if replica.failure is None:
            return LaunchStep(replica.id), "launching its job step"
        case State.LAUNCHING:
            return _launching(now, replica, policy)
        case State.READY if not _current_attempt_failed(replica):
            return StartRanks(replica.id, replica.attempt + 1, ""), "starting its ranks"
        case State.READY if _has_new_job_step(replica):
            return StartRanks(replica.id, replica.attempt + 1, ""), "starting its ranks in a new job step"
        case State.RUNNING | State.TRAINING if replica.unreachable:
            left = missing_nodes.reconnect_deadline(replica, state, policy) - now
            hosts = ", ".join(replica.unreachable)
            return None, f"{hosts} is unreachable; its ranks are kept for another {left:.0f} s"
        case State.RUNNING | State.TRAINING if state.roles:
            return None, RUNS_WORKER_LOOP
        case State.RUNNING:
            return None, f"its ranks started {now - replica.since:.0f} s ago and have reported no progress yet"
        case State.TRAINING:
            return None, f"training for {now - replica.since:.0f} s"
    return restart_decisions.decide(now, replica, state, policy)


def _launching(now: float, replica: Replica, policy: Policy) -> Choice:
    missing = len(replica.hosts) - len(replica.agents)
    if now - replica.since < policy.launch_timeout:
        return None, f"job step launched; waiting for {missing} of {len(replica.hosts)} agents to connect"
    why = f"{missing} agents did not connect within {policy.launch_timeout:g} s"
    return EndStep(replica.id, State.PENDING, why, policy.kill_grace), why


def _current_attempt_failed(replica: Replica) -> bool:
    """Returns whether the current attempt has failed. A failed launch belongs to none, and has the number 0."""
    return replica.attempt != 0 and replica.current_failure is not None


def _has_new_job_step(replica: Replica) -> bool:
    """Returns whether the restart for the last failure has been counted already, when the job step was launched."""
    if replica.failure is None or not replica.restarts:
        return False
    restarted_at, level = replica.restarts[-1]
    return level != IN_PLACE and restarted_at > replica.failure.t
