"""Decides the next actions from the state of a run, as a pure function.

    actions, reasons = decide(now, state, policy)

`decide` examines the whole state on every call, so it does not matter which event triggered it. The controller performs
each action (actions.py) and records it as an event, which `transitions.observe` applies like any other.

This module starts, restarts and stops replicas, and leaves these questions to others:

    missing_nodes.py        how long to wait for a node that is unreachable or down
    lending.py              which nodes a parked replica takes, and when it lends its own
    run_end.py              when the run ends, and with which exit code
    move_decisions.py       when a healthy replica leaves a drained, slow or unwanted node
    job_decisions.py        which replicas a joined job gets, and how they leave with it
    rollbacks.py            how the ranks end for a rollback

Before a run fails or ends for lack of nodes, its surviving ranks are asked to save. They get LAST_SAVE_TIMEOUT, or
`save_within` if that is longer, plus `save_timeout` to finish a checkpoint that they have begun. Ranks cannot save
while they wait for a quorum, so below `min_replicas` the Lighthouse is restarted without that minimum. A script with
`on_save` that reports every step, committed or not, then saves its last regular step. Other programs, including
`titan`, may commit with the remaining replicas until they save.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

from slurm_ft.core import (
    blame,
    holders,
    job_decisions,
    lending,
    missing_nodes,
    move_decisions,
    network_faults,
    rollbacks,
    run_end,
    saves,
)
from slurm_ft.core.actions import (
    Action,
    Choice,
    ClearRanks,
    ContinueWithout,
    Delay,
    DropAgent,
    EndSave,
    EndStep,
    GiveUpState,
    LaunchStep,
    LowerQuorum,
    RepeatSave,
    SaveAndStop,
    StartRanks,
    TakeSpare,
    WaitForNode,
)
from slurm_ft.core.reasons import Reason
from slurm_ft.core.request_ids import diverged_writers
from slurm_ft.core.restart_levels import GIVE_UP, Remedy
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import FINAL, IN_PLACE, RANKS_RUN, SPARE, Replica, RunState, State
from slurm_ft.core.timeouts import GPU_RELEASE_TIMEOUT, health_check_extension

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
    if state.array and not state.jobs and not state.stop:  # the head's own job is about to join
        return [], {replica.id: replica.why for replica in state.replicas}

    # From here on, `spares` has only the nodes that may be taken. These copies of the state are never stored.
    state = replace(state, spares=tuple(filter(state.is_fit_spare, state.spares)))
    for_recovery = state
    if not state.spares:
        for_recovery = replace(state, spares=move_decisions.last_resort_spares(state))

    if give_up := _give_up_state(now, for_recovery, policy):
        return [give_up], {give_up.replica: give_up.why}
    why_end = run_end.why_run_must_end(now, for_recovery, policy)
    needs_replicas = not why_end and not state.training_is_finished
    if needs_replicas:
        take = lending.fill_parked(now, for_recovery, policy)
        if take is not None:
            return [take], {take.replica: f"spare node {take.spare} replaces {take.bad}"}
        place = job_decisions.place(state)
        if place is not None and not lending.is_state_awaited(now, state, policy):  # or it would resume an older one
            return [place], {place.replica: f"it takes {', '.join(place.hosts)}"}
    actions, reasons = _supervise(now, for_recovery, policy, why_end)
    move, move_reasons = move_decisions.decide(now, state, policy, stopping=bool(why_end))
    if first := move or job_decisions.next_action(now, state):
        actions = [first]  # the others assume the state before it, so they are left to the next call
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
    if state.save or state.stop or state.rollback or state.first_done is not None:
        return False
    for job in state.joined_jobs:
        is_idle = not any(state.job_of(replica) is job for replica in state.replicas)
        if job.departure or is_idle:
            return False
    present = (replica for replica in state.replicas if not replica.is_vacant)
    return all(replica.state in RANKS_RUN and not replica.unreachable for replica in present)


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
    is_ending = bool(why_end) or state.first_done is not None or state.rollback is not None
    for replica in state.replicas:
        needs_attention = is_ending or replica.unreachable or replica.jit.writing or state.departure_of(replica)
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
            if isinstance(action, TakeSpare | DropAgent) and (state.parked or state.host_jobs):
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
    needs_quorum = state.uses_torchft or bool(state.array)  # a shared run does even before its first
    if not needs_quorum:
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
        return _decide_restart(now, replica, state, policy)
    if replica.state is State.FINISHED:
        return _end_finished(replica, state, policy)
    if missing_nodes.must_drop_agent(now, replica, state, policy):
        first_host = next(iter(replica.unreachable))
        return DropAgent(replica.id, first_host), f"{', '.join(replica.unreachable)} is unreachable"
    if kill := rollbacks.stop_ranks(replica, state):  # also during a stop, whose checkpoint would be abandoned
        return kill
    if stop := _stop(now, replica, state, policy, why_end):
        return stop
    departure = state.departure_of(replica)
    if departure is not None and not state.training_is_finished:
        return job_decisions.leave(now, replica, departure, state, policy)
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
    departure = state.departure_of(replica)
    time_left = departure.due - now if departure else math.inf  # its job must yet requeue itself
    has_time = time_left > 0 or job_decisions.may_save_until_killed(replica, state)
    if state.stop and state.save and replica.state in RANKS_RUN and has_time:
        return None, f"{why}; the ranks have {max(0.0, state.save.due - now):.0f} s left to save a checkpoint"
    grace = policy.stop_grace if replica.state in RANKS_RUN else policy.kill_grace
    grace = min(grace, max(policy.kill_grace, time_left))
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
    return _decide_restart(now, replica, state, policy)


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


# --- A failed replica -------------------------------------------------------------------------------------------------


def _decide_restart(now: float, replica: Replica, state: RunState, policy: Policy) -> Choice:
    """Returns the next action for a replica that has failed, and whose job step is not being stopped.

    1. A replica whose rank has refused to continue the training is given up at once.
    2. Otherwise its remaining ranks are stopped, after their just-in-time checkpoint. After an OOM kill, the keepers
       then give their memory back. After repeated hangs or errors of collectives, the network is tested
       (network_faults.py).
    3. blame.py sums up what is known about the failure, and restart_levels.py picks the cheapest remedy within the
       budgets: in place, in a new job step, or on a spare node.
    4. A replica that lacks a node and has no spare is parked for as long as missing_nodes.py allows. Its other nodes
       then serve as spares (lending.py).
    5. If nothing else is left and the state that it resumes from may be the cause, that state is given up, once.
    6. A replica without a remedy is given up. run_end.py decides what that means for the run.

    A restart takes several calls, because each returns one action and the next sees its result.
    """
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


def _give_up_state(now: float, state: RunState, policy: Policy) -> GiveUpState | None:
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


def restart_due(replica: Replica, policy: Policy) -> float:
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
    at = restart_due(replica, policy)
    if at > now:
        return _delay(replica, at, what), f"{what}; restarting in place in {at - now:.1f} s ({remedy.cost})"
    return StartRanks(replica.id, replica.attempt + 1, IN_PLACE, remedy.free), f"{what}; restarting in place"


def _restart_by_step(now: float, replica: Replica, policy: Policy, remedy: Remedy, what: str) -> Choice:
    at = restart_due(replica, policy)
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
        outcome = "no job has joined" if replica.is_vacant else "the missing node did not return"
        return _give_up(replica, state, policy, f"{replica.why}; {outcome}")
    if replica.is_vacant:
        return None, f"{replica.why}; it waits for a job to join"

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
