"""Decides the next actions from the state of a run, as a pure function.

    actions, reasons = decide(now, state, policy)

`decide` examines the whole state on every call, so it does not matter which event triggered it. The controller performs
each action and records it as an event, which `transitions.observe` applies like any other.

blame.py and restart_policy.py choose the remedy for a failure. A replica that lacks a node and has no spare is parked.
Below `min_replicas` the run pauses for `outage_timeout`; then the survivors save a checkpoint, and the run ends.
move_decisions.py takes healthy replicas off drained, slow or unwanted nodes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from slurm_ft.core import blame, jit, move_decisions, saves
from slurm_ft.core.reasons import Reason
from slurm_ft.core.restart_policy import GIVE_UP
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import FINAL, IN_PLACE, RANKS_RUN, SPARE, Replica, RunState, State
from slurm_ft.core.timeouts import heartbeat_interval
from slurm_ft.errors import EXIT_DONE, EXIT_FAILED, EXIT_LAUNCH, EXIT_PERMANENT

LAST_SAVE_TIMEOUT = 600.0
"""Seconds for the survivors of a run that is given up to start a checkpoint, unless `save_within` is longer."""


@dataclass(frozen=True)
class LaunchStep:
    """Launch the replica's job step, with one agent on each node. A `free` launch costs no restart budget."""

    replica: int
    free: bool = False


@dataclass(frozen=True)
class TakeSpare:
    """Replace a bad node with a spare node. The replica has no job step at this point."""

    replica: int
    bad: str
    spare: str
    trial: bool = False


@dataclass(frozen=True)
class DropAgent:
    """Stop waiting for an unreachable node to reconnect."""

    replica: int
    host: str


@dataclass(frozen=True)
class SaveAndStop:
    """End a run that cannot recover, after the remaining ranks have saved a checkpoint."""

    code: int
    why: str
    within: float


@dataclass(frozen=True)
class LowerQuorum:
    """Let fewer than `min_replicas` form a quorum: ranks cannot save while they wait for one."""


@dataclass(frozen=True)
class Park:
    """Make the replica wait for its missing node, because no spare node is left."""

    replica: int
    why: str


@dataclass(frozen=True)
class Delay:
    """Record when the backoff before the replica's next restart ends."""

    replica: int
    until: float
    why: str


@dataclass(frozen=True)
class StartRanks:
    """Make the replica's agents start its ranks. `level` is IN_PLACE for an in-place restart, otherwise ''."""

    replica: int
    attempt: int
    level: str
    free: bool = False


@dataclass(frozen=True)
class ClearRanks:
    """Make the replica's agents stop the remaining ranks of a failed attempt."""

    replica: int


@dataclass(frozen=True)
class EndStep:
    """Stop the replica's ranks (SIGTERM, then SIGKILL after `grace` seconds), its agents and its job step. The replica
    then enters the state `then`."""

    replica: int
    then: State
    why: str
    grace: float
    reason_code: Reason = Reason.OTHER


@dataclass(frozen=True)
class EndSave:
    """Close a checkpoint request and record its outcome."""

    id: str
    outcome: saves.Outcome


@dataclass(frozen=True)
class EndRun:
    """End the run with this exit code."""

    code: int
    why: str


FINISHED = (State.FINISHED, State.DONE)

Action = (
    LaunchStep
    | TakeSpare
    | Park
    | Delay
    | StartRanks
    | ClearRanks
    | EndStep
    | EndSave
    | EndRun
    | DropAgent
    | SaveAndStop
    | LowerQuorum
    | move_decisions.Action
)
Choice = tuple[Action | None, str]


def due(replica: Replica, policy: Policy) -> float:
    """Returns the time at which the replica's backoff ends and it may restart."""
    retried = replica.failure and replica.failure.cause
    pause = policy.pause(replica.outage.failures if replica.outage and retried else replica.streak)
    return max(replica.since, replica.failure.t + pause) if pause and replica.failure else replica.since


def decide(now: float, state: RunState, policy: Policy) -> tuple[list[Action], dict[int, str]]:
    """Returns the actions to perform now, and a status message for each replica that is not simply training."""
    if state.ended is not None or not state.replicas:
        return [], {}
    if state.relaunch is not None and not state.stop:
        return _end_for_relaunch(state)
    state = replace(state, spares=tuple(host for host in state.spares if host not in state.unhealthy))
    recovering = state if state.spares else replace(state, spares=move_decisions.last_resort_spares(state))
    why_end = _why_run_must_end(now, recovering, policy)
    actions, reasons = _supervise(now, recovering, policy, why_end)
    move, move_reasons = move_decisions.decide(now, state, policy, bool(why_end))
    # The other actions assume the state before that of a move, so they are left to the next call.
    return [move] if move else actions, reasons | move_reasons


def _end_for_relaunch(state: RunState) -> tuple[list[Action], dict[int, str]]:
    """Kills the ranks without a grace period, in which they might save a checkpoint of the wrong layout."""
    why = "the run is relaunched with another layout"
    active = (r for r in state.replicas if r.state not in FINAL | {State.ENDING})
    actions: list[Action] = [EndStep(r.id, State.STOPPED, why, 0.0, Reason.RELAUNCH) for r in active]
    return actions, {r.id: why for r in state.replicas}


def _supervise(now: float, state: RunState, policy: Policy, why_end: str) -> tuple[list[Action], dict[int, str]]:
    """Returns the actions that start, recover and stop the replicas, and their status messages."""
    reasons: dict[int, str] = {}
    if why_end and not state.stop and state.running and not (state.uses_torchft and state.first_done is not None):
        end = _failure_verdict(now, state, policy)
        within = max(policy.save_within, LAST_SAVE_TIMEOUT)
        return [SaveAndStop(end.code, why_end, within)], {r.id: r.why or why_end for r in state.replicas}
    actions: list[Action] = [LowerQuorum()] if _quorum_blocks_save(state, policy) else []
    if state.save and not _save_is_open(now, state, state.save, policy):
        actions.append(EndSave(state.save.id, saves.outcome(state.save, state.uses_torchft)))
    launch_slots = policy.launches_at_once - sum(r.state is State.LAUNCHING for r in state.replicas)
    ending = why_end or state.first_done is not None
    for replica in state.replicas:
        if replica.state is State.TRAINING and not (ending or replica.unreachable or replica.jit.writing):
            continue
        action, reasons[replica.id] = _choose(now, replica, state, policy, why_end)
        if replica.jit.writing:
            reasons[replica.id] = _writing_jit(now, replica)
        if isinstance(action, LaunchStep):
            launch_slots -= 1
            if launch_slots < 0:
                action = None
                reasons[replica.id] = f"its job step is queued behind {policy.launches_at_once} other launches"
        if action is not None:
            actions.append(action)
        if isinstance(action, TakeSpare):  # reserve all that it needs: two incomplete replicas train nothing
            others = tuple(host for host in state.spares if host != action.spare)
            state = replace(state, spares=others[max(0, len(replica.suspects) - 1) :])
        elif isinstance(action, DropAgent):
            state = replace(state, spares=state.spares[len(replica.unreachable) :])
    if all(r.state in FINAL for r in state.replicas):
        actions.append(_verdict(now, state, policy))
    return actions, reasons


def _writing_jit(now: float, r: Replica) -> str:
    return f"its ranks have been writing a just-in-time checkpoint for {now - r.jit.since:.0f} s"


def _save_is_open(now: float, state: RunState, save: saves.Save, policy: Policy) -> bool:
    """Returns whether to keep waiting for a checkpoint request. A stop also waits for other checkpoints in progress."""
    if state.giving_up and now < save.due + policy.save_timeout and any(_writes(r, state) for r in state.replicas):
        return True
    writing = state.stop and now < save.due and state.writes.active(state.running)
    pending = saves.waits_for(save, state.running, now, bool(state.stop))
    # A replica that is still joining has nothing to add to a complete checkpoint.
    if state.uses_torchft and pending and all(state.replicas[number].committed is None for number, _ in pending):
        return bool(writing) or not saves.outcome(save, True).complete
    return bool(writing or pending)


def _writes(r: Replica, state: RunState) -> bool:
    return r.state in RANKS_RUN and (r.writing or state.is_writing(r))


def _quorum_blocks_save(state: RunState, policy: Policy) -> bool:
    if not (state.stop and state.save and state.save.ranks and state.uses_torchft) or state.quorum_lowered:
        return False
    present = [r for r in state.replicas if r.id in state.left or (r.state is State.TRAINING and not r.unreachable)]
    return len(present) < policy.min_replicas and any(r.state is State.TRAINING for r in present)


def explain(now: float, state: RunState, reasons: Mapping[int, str]) -> dict[int, str]:
    """Adds status messages for the training replicas to those that `decide` returned."""
    training = {r.id: f"training for {now - r.since:.0f} s" for r in state.replicas if r.state is State.TRAINING}
    return training | dict(reasons)


STEADY = frozenset({State.RUNNING, State.TRAINING})


def is_steady(state: RunState) -> bool:
    """Returns whether no timeout is pending, so that only a new event can change the result of `decide`."""
    over = state.save or state.stop or state.first_done is not None
    return not over and all(replica.state in STEADY and not replica.unreachable for replica in state.replicas)


def _why_run_must_end(now: float, state: RunState, policy: Policy) -> str:
    """Returns why the run must end, or '' if it can continue."""
    if state.stop:
        return state.stop
    if persistent := blame.persistent_failure(now, state, policy):
        return persistent
    failed = [r.id for r in state.replicas if State.FAILED in (r.state, r.then)]
    left = len(state.replicas) - len(failed)
    if failed and left < policy.min_replicas:
        why = f"only {left} of {len(state.replicas)} replicas are left and --min-replicas is {policy.min_replicas}"
        return _final_refusal(state) or why
    return ""


def _choose(now: float, r: Replica, state: RunState, policy: Policy, why_end: str) -> Choice:
    if r.state in FINAL:
        return None, r.why or ("all ranks exited with code 0" if r.state is State.DONE else "it was stopped")
    if r.state is State.ENDING:
        return None, f"stopping its job step: {r.why}"
    if r.refusal:  # without a grace period, in which the ranks might save the wrong state over the right one
        return EndStep(r.id, State.FAILED, r.refusal, 0.0, Reason.REFUSED), r.refusal
    if r.state is State.FINISHED and r.id in state.left:
        return EndStep(r.id, State.STOPPED, state.stop, policy.stop_grace, state.stop_reason), state.stop
    if r.state is State.FINISHED:
        return EndStep(
            r.id, State.DONE, "all ranks exited with code 0", policy.stop_grace
        ), "all ranks exited with code 0"
    if r.unreachable and r.state in RANKS_RUN | {State.BROKEN} and not _keeps_ranks(now, r, state, policy):
        return DropAgent(r.id, next(iter(r.unreachable))), f"{', '.join(r.unreachable)} is unreachable"
    # Once a torchft run is finished, the number of replicas no longer matters, and a writer may finish.
    finished = state.uses_torchft and state.first_done is not None
    why = state.stop if finished else why_end
    reason = state.stop_reason
    if not why:
        why = _left_behind(now, r, state, policy)
        reason = Reason.PEERS_FINISHED
    if state.stop and state.save and r.state in RANKS_RUN:
        return None, f"{why}; the ranks have {max(0.0, state.save.due - now):.0f} s left to save a checkpoint"
    if why:
        grace = policy.stop_grace if r.state in RANKS_RUN else policy.kill_grace
        return EndStep(r.id, State.STOPPED, why, grace, reason), why
    if r.state is State.PARKED:
        return _parked(now, r, state, policy)
    return _next(now, r, state, policy)


def _keeps_ranks(now: float, r: Replica, state: RunState, policy: Policy) -> bool:
    """Returns whether to wait for a replica's unreachable nodes. Without spares, stopping its ranks gains nothing."""
    timed_out = now >= _reconnect_deadline(r, state, policy)
    if timed_out or r.state not in RANKS_RUN or not state.removed.isdisjoint(r.unreachable):
        return False
    if state.stop:
        return not (_has_donor(state) or r.survivors_armed)  # wait only if nobody else can save the checkpoint
    if state.uses_torchft and len(state.replicas) > 1 and r.state is State.TRAINING and not _has_donor(state):
        return True  # a spare would have no peer to heal from
    reserved = sum(len(x.suspects) for x in state.replicas if x.state not in FINAL)
    return len(state.spares) - reserved < len(r.unreachable)


def _has_donor(state: RunState) -> bool:
    return state.uses_torchft and any(r.state is State.TRAINING and not r.unreachable for r in state.replicas)


def _reconnect_deadline(r: Replica, state: RunState, policy: Policy) -> float:
    """Returns when to stop waiting for unreachable nodes. Ranks that hold the last copy of the training state get the
    longer `outage_timeout`."""
    if r.survivors_armed:
        return min(r.unreachable.values()) + min(policy.reconnect_timeout, jit.MAX_RECONNECT_WAIT)
    last_copy = policy.reconnect_timeout and not _has_donor(state)
    return min(r.unreachable.values()) + max(policy.reconnect_timeout, policy.outage_timeout if last_copy else 0.0)


def _is_awaited(now: float, r: Replica, state: RunState, policy: Policy) -> bool:
    """Returns whether it is worth pausing the run for the replica's missing nodes."""
    may_return = {*r.suspects, *(host for host, lost in state.lost.items() if lost.away)} - state.removed
    in_time = r.outage is not None and now - r.outage.first < policy.outage_timeout
    return in_time and len(may_return) + len(state.spares) >= len(r.suspects)


def _may_park(now: float, r: Replica, state: RunState, policy: Policy) -> bool:
    """Returns whether the replica may wait for a missing node: indefinitely while enough other replicas remain,
    otherwise for `outage_timeout`."""
    if not r.suspects or _is_awaited(now, r, state, policy):
        return bool(r.suspects)
    others = [x for x in state.replicas if x.id != r.id]
    others = [x for x in others if x.state is not State.PARKED or _is_awaited(now, x, state, policy)]
    others_active = any(x.state not in FINAL for x in others)
    enough = sum(x.state not in (State.FAILED, State.STOPPED) and x.then is not State.FAILED for x in others)
    return others_active and enough >= policy.min_replicas


def _parked(now: float, r: Replica, state: RunState, policy: Policy) -> Choice:
    if state.spares and r.suspects:
        spare = next((host for host in state.spares if host in r.suspects), state.spares[0])
        bad = spare if spare in r.suspects else r.suspects[0]
        return TakeSpare(r.id, bad, spare), f"spare node {spare} replaces {bad}"
    if not _may_park(now, r, state, policy):
        why = f"{r.why}; the missing node did not return"
        return EndStep(r.id, State.FAILED, why, policy.kill_grace), why
    waits = f"{r.why}; no spare node is left, so the replica waits for {', '.join(r.suspects)}"
    if sum(x.state not in FINAL | {State.PARKED} for x in state.replicas) >= policy.min_replicas:
        return None, f"{waits} while the other replicas continue"
    return None, f"{waits}; below --min-replicas the run pauses for up to {policy.outage_timeout:g} s"


def _delay(r: Replica, until: float, why: str) -> Delay | None:
    return Delay(r.id, until, why) if r.due != until else None


def _left_behind(now: float, r: Replica, state: RunState, policy: Policy) -> str:
    """Returns why the replica should be stopped now that a peer has finished, or ''.

    All replicas of a torchft run train one model, so the training is complete when one finishes. A restarted replica
    would find no peer to heal from and would train from scratch.
    """
    if not state.uses_torchft or state.first_done is None or _writes(r, state):
        return ""
    if r.state not in RANKS_RUN:
        return "other replicas finished the training"
    missed = None if r.committed is None else _missed_steps(r, state)
    near = missed is not None and missed <= 1
    if near and (missed != 1 or not r.phases):
        return ""  # it has the final weights and may be writing a checkpoint
    ago = now - state.first_done
    message_delay = heartbeat_interval(len(state.replicas) * len(r.hosts))
    if r.attempt > 1 and not near and (missed is None or ago > 1.0 + message_delay):
        return "other replicas finished the training"
    # A replica that missed the last sync step would wait forever for another. If it did take part, its commit message
    # arrives within the agent timeout.
    grace = policy.finish_grace if missed is None else policy.agent_timeout + message_delay - 1.0
    return f"other replicas finished the training {grace:g} s ago" if ago >= grace else ""


def _finished_step(state: RunState) -> int:
    """Returns the highest sync step that a finished replica committed. A replica that restarted just before the end may
    finish alone at a lower one."""
    return max((r.committed or 0 for r in state.replicas if r.state in FINISHED or r.then is State.DONE), default=0)


def _missed_steps(r: Replica, state: RunState) -> int:
    """Returns how many sync steps the replica is behind the finished replicas."""
    return 0 if r.committed is None else _finished_step(state) - r.committed


def _next(now: float, r: Replica, state: RunState, policy: Policy) -> Choice:
    """Returns the next action for a replica that stays in the run."""
    match r.state:
        case State.PENDING if now < r.launch_at:
            return None, f"the scheduler does not respond; retrying the launch in {r.launch_at - now:.1f} s"
        case State.PENDING if r.failure is None:
            return LaunchStep(r.id), "launching its job step"
        case State.LAUNCHING:
            return _launching(now, r, policy)
        case State.READY:
            return _ready(now, r, state, policy)
        case State.RUNNING | State.TRAINING if r.unreachable:
            left = _reconnect_deadline(r, state, policy) - now
            return None, f"{', '.join(r.unreachable)} is unreachable; its ranks are kept for another {left:.0f} s"
        case State.RUNNING:
            return None, f"its ranks started {now - r.since:.0f} s ago and have reported no progress yet"
        case State.TRAINING:
            return None, f"training for {now - r.since:.0f} s"
        case State.BROKEN:
            what = r.failure.what if r.failure else "a rank failed"
            return ClearRanks(r.id), f"{what}; stopping the remaining ranks"
        case State.CLEARING if r.jit.writing or now < _clearing_deadline(r, policy):
            return None, "waiting for the remaining ranks to exit"
    return _recover(now, r, state, policy)


def _clearing_deadline(r: Replica, policy: Policy) -> float:
    """Returns when to give up on an in-place restart. When a just-in-time checkpoint is complete, an agent may still be
    waiting for a rank that has stalled."""
    since = max(r.since, r.jit.since + policy.jit_timeout) if r.jit.since and r.jit.attempt == r.attempt else r.since
    return since + policy.kill_grace + policy.agent_timeout


def _recover(now: float, r: Replica, state: RunState, policy: Policy) -> Choice:
    """Returns the next action of the remedy for the replica's failure."""
    remedy, bad = blame.remedy(now, r, state, policy)
    what = r.failure.what if r.failure else "its job step exited"
    at = due(r, policy)
    if remedy.level == IN_PLACE:
        if at > now:
            return _delay(r, at, what), f"{what}; restarting in place in {at - now:.1f} s ({remedy.cost})"
        return StartRanks(r.id, r.attempt + 1, IN_PLACE, remedy.free), f"{what}; restarting in place"
    # Missing heartbeats may only mean a hung agent, so try one launch on its node before parking the replica.
    launch_failed = r.outage and r.failure and r.failure.launch and blame.node_is_missing(r, policy)
    missing = remedy.level != SPARE and r.suspects and (r.unreachable or launch_failed)
    park = (missing or remedy.level == GIVE_UP) and _may_park(now, r, state, policy)
    if not park and (missing or remedy.level == GIVE_UP):
        why = (
            f"{what}; no spare node is left"
            if missing
            else f"{what}; restart budget exhausted after {len(r.restarts)} restarts"
        )
        return EndStep(r.id, State.FAILED, why, policy.kill_grace), why
    if r.state is not State.PENDING:
        return EndStep(r.id, State.PENDING, what, policy.kill_grace), f"{what}; relaunching its job step"
    if park:
        return Park(r.id, what), what
    if remedy.level == SPARE:
        spare = state.good_spare or state.spares[0]
        return TakeSpare(r.id, bad, spare, remedy.trial), f"{what}; spare node {spare} replaces {bad}"
    if at > now:
        return _delay(r, at, what), f"{what}; relaunching its job step in {at - now:.1f} s ({remedy.cost})"
    return LaunchStep(r.id, remedy.free), f"{what}; relaunching its job step ({remedy.cost})"


def _launching(now: float, r: Replica, policy: Policy) -> Choice:
    missing = len(r.hosts) - len(r.agents)
    if now - r.since < policy.launch_timeout:
        return None, f"job step launched; waiting for {missing} of {len(r.hosts)} agents to connect"
    why = f"{missing} agents did not connect within {policy.launch_timeout:g} s"
    return EndStep(r.id, State.PENDING, why, policy.kill_grace), why


def _ready(now: float, r: Replica, state: RunState, policy: Policy) -> Choice:
    if r.failure is None or r.failure.attempt != r.attempt or r.attempt == 0:
        return StartRanks(r.id, r.attempt + 1, ""), "starting its ranks"
    if r.restarts and r.restarts[-1][1] != IN_PLACE and r.restarts[-1][0] > r.failure.t:
        return StartRanks(r.id, r.attempt + 1, ""), "starting its ranks in a new job step"
    return _recover(now, r, state, policy)


def _verdict(now: float, state: RunState, policy: Policy) -> EndRun:
    """Returns the exit code and message of a run whose replicas are all in a final state."""
    done = [r for r in state.replicas if r.state is State.DONE]
    behind = [r for r in done if state.uses_torchft and _missed_steps(r, state) > 1]
    why = f"{len(done) - len(behind)} of {len(state.replicas)} replicas finished"
    for r in behind:
        why += f"; replica {r.id} exited at sync step {r.committed} of {_finished_step(state)} with different weights"
    if done and state.writes.final_error:
        why += f", but the final checkpoint is missing: {next(iter(state.writes.final_error.values()))}"
        return EndRun(state.stop_code if state.stop else EXIT_FAILED, why)
    if (
        done
        and state.uses_torchft
        and state.interrupted_write
        and state.interrupted_write[1] >= _finished_step(state) - 1
    ):
        why += f", but replica {state.interrupted_write[0]} did not finish writing the last checkpoint"
        return EndRun(state.stop_code if state.stop else EXIT_FAILED, why)
    late = [r for r in state.replicas if r.id in state.late_writers and r not in done and _missed_steps(r, state) > 0]
    if done and state.uses_torchft and late and not state.writes.final_writer:
        why += f", but replica {late[0].id} fell behind while it wrote a checkpoint, and has not written the result"
        return EndRun(state.stop_code if state.stop else EXIT_FAILED, why)
    # In a torchft run the replicas train one model: when one has finished, the training is finished.
    if len(done) == len(state.replicas) or (done and state.uses_torchft):
        return EndRun(EXIT_DONE, why)
    if state.stop and not all(r.refusal for r in state.replicas):  # otherwise a requeued job would have nothing to do
        return EndRun(state.stop_code, state.stop)
    return _failure_verdict(now, state, policy)


def _final_refusal(state: RunState) -> str:
    """Returns the refusal of the replica that was given up last, or '' if that one failed for another reason."""
    failures = [(r.failure.t, r.id) for r in state.replicas if r.failure and State.FAILED in (r.state, r.then)]
    last = state.replicas[max(failures)[1]] if failures else None
    if last is None or not last.refusal:
        return ""
    return last.refusal if len(state.replicas) == 1 else f"replica {last.id} {last.refusal}"


def _failure_verdict(now: float, state: RunState, policy: Policy) -> EndRun:
    """Returns the exit code and message of a failed run. EXIT_PERMANENT cancels the run's later jobs, so a known
    infrastructure error never gets it."""
    if refusal := _final_refusal(state):
        return EndRun(EXIT_PERMANENT, refusal)
    if persistent := blame.persistent_failure(now, state, policy):
        return EndRun(EXIT_FAILED if state.failures[-1].cause else EXIT_PERMANENT, persistent)
    failed = [r for r in state.replicas if State.FAILED in (r.state, r.then)]
    if not failed:
        return EndRun(EXIT_FAILED, next((r.why for r in state.replicas if r.why), "not all replicas finished"))
    if any(r.ever_joined or r.outage or r.refusal or (r.failure and r.failure.cause) for r in failed):
        return EndRun(EXIT_FAILED, f"{len(failed)} of {len(state.replicas)} replicas failed")
    if all(r.failure is not None and r.failure.launch for r in failed):
        return EndRun(EXIT_LAUNCH, "no job step could be launched")
    return EndRun(EXIT_PERMANENT, "crash loop: the program kept failing without making progress")
