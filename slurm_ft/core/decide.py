"""What to do when something breaks: pure functions over the state of a run.

    actions, reasons = decide(now, state, policy)     what to do now, and why

`decide` looks at the whole state each time and asks for whatever is missing, so it does not matter which event woke
it up. The loop carries an action out and records it as an event, which `fold.observe` takes in like any other.

Repairs climb a ladder: in place (READY again, no Slurm call), then by step (PENDING again, on the same
hosts), each with a budget; then on a spare in the place of the bad host, as long as there are spares; then
the replica is given up, and the run goes on while `min_replicas` are left.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from slurm_ft.core import repeated_failures, saves
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.core.state import BY_STEP, FINAL, IN_PLACE, RANKS_RUN, SPARE, Replica, RunState, State
from slurm_ft.core.timeouts import life_interval
from slurm_ft.errors import EXIT_DONE, EXIT_FAILED, EXIT_LAUNCH, EXIT_PERMANENT


@dataclass(frozen=True)
class LaunchStep:
    """Start the replica's step: one agent on each of its hosts."""

    replica: int


@dataclass(frozen=True)
class TakeSpare:
    """Put a spare in the place of a bad host of the replica, which has no step now."""

    replica: int
    bad: str
    spare: str


@dataclass(frozen=True)
class Park:
    """Let the replica wait for its dead host, as no spare is left."""

    replica: int
    why: str


@dataclass(frozen=True)
class Delay:
    """Write down when the repair of a replica, which has to wait, may begin."""

    replica: int
    until: float
    why: str


@dataclass(frozen=True)
class StartRanks:
    """Tell the replica's agents to start its ranks. `rung` is IN_PLACE for a repair on rung 1, else ''."""

    replica: int
    attempt: int
    rung: str


@dataclass(frozen=True)
class ClearRanks:
    """Tell the replica's agents to end what is left of its ranks."""

    replica: int


@dataclass(frozen=True)
class EndStep:
    """End the replica's step: ranks first (TERM, `grace` seconds, KILL), then agents, then the step."""

    replica: int
    then: State
    why: str
    grace: float


@dataclass(frozen=True)
class EndSave:
    """The save that was asked for is over."""

    id: str
    outcome: saves.Outcome


@dataclass(frozen=True)
class EndRun:
    """All is over: leave with this exit code."""

    code: int
    why: str


FINISHED = (State.FINISHED, State.DONE)

Action = LaunchStep | TakeSpare | Park | Delay | StartRanks | ClearRanks | EndStep | EndSave | EndRun
Choice = tuple[Action | None, str]


def used(replica: Replica, rung: str, budget: Budget, now: float) -> int:
    """How many repairs of this rung count, since the replica has its present hosts."""
    present = max((t for t, name in replica.restarts if name == SPARE), default=float("-inf"))
    times = [t for t, name in replica.restarts if name == rung and t >= present]
    return budget.used(now, times, replica.progressed)


def due(replica: Replica, policy: Policy) -> float:
    """When the repair of a replica may begin."""
    pause = policy.pause(replica.streak)
    return max(replica.since, replica.failure.t + pause) if pause and replica.failure else replica.since


def decide(now: float, state: RunState, policy: Policy) -> tuple[list[Action], dict[int, str]]:
    """What to do now, and for each replica but those that simply train one sentence that says why it is where it is."""
    reasons: dict[int, str] = {}
    if state.ended is not None or not state.replicas:
        return [], reasons
    doomed = _doom(state, policy)
    actions: list[Action] = []
    if state.save and not _save_is_open(now, state, state.save):
        actions.append(EndSave(state.save.id, saves.outcome(state.save, state.collective)))
    state = replace(state, spares=tuple(host for host in state.spares if host not in state.unfit))
    room = policy.launches_at_once - sum(r.state is State.LAUNCHING for r in state.replicas)
    disturbed = doomed or state.first_done is not None
    for replica in state.replicas:
        if replica.state is State.TRAINING and not disturbed and not _slow_host(replica, state, policy):
            continue
        action, reasons[replica.id] = _choose(now, replica, state, policy, doomed)
        if isinstance(action, LaunchStep):
            room -= 1
            if room < 0:
                action = None
                reasons[replica.id] = f"its step waits: {policy.launches_at_once} others are being started"
        if action is not None:
            actions.append(action)
        if isinstance(action, TakeSpare):
            state = replace(state, spares=tuple(host for host in state.spares if host != action.spare))
    if all(r.state in FINAL for r in state.replicas):
        actions.append(_verdict(state, policy))
    return actions, reasons


def _save_is_open(now: float, state: RunState, save: saves.Save) -> bool:
    """A stop also waits for checkpoints that it has not requested."""
    writing = state.stop and now < save.due and state.writes.active(state.running)
    return bool(writing or saves.waits_for(save, state.running, now, bool(state.stop)))


def explain(now: float, state: RunState, reasons: Mapping[int, str]) -> dict[int, str]:
    """One sentence for each replica, by those of `decide`."""
    training = {r.id: f"it trains since {now - r.since:.0f} s" for r in state.replicas if r.state is State.TRAINING}
    return training | dict(reasons)


CALM = frozenset({State.RUNNING, State.TRAINING})


def is_calm(state: RunState) -> bool:
    """Is there nothing to be done, and will there be nothing, whatever time it is, until something happens?"""
    over = state.save or state.stop or state.first_done is not None
    return not over and all(replica.state in CALM for replica in state.replicas)


def _doom(state: RunState, policy: Policy) -> str:
    """Why the run cannot go on, or ''."""
    if state.stop:
        return state.stop
    again = _again_and_again(state, policy)
    if again:
        return again
    gone = (State.FAILED, State.PARKED)
    failed = [r.id for r in state.replicas if r.state in gone or r.then is State.FAILED]
    left = len(state.replicas) - len(failed)
    if failed and left < policy.min_replicas:
        return f"only {left} of {len(state.replicas)} replicas are left and --min-replicas is {policy.min_replicas}"
    return ""


def _again_and_again(state: RunState, policy: Policy) -> str:
    """Why it is no use to go on, because most replicas fail in the same way again and again; or ''. As long as enough
    others get on, those that fail are repaired or given up by themselves."""
    if not state.marks or _overcome(state.marks[-1], state):
        return ""
    marks = [mark for mark in state.marks if not _overcome(mark, state)]
    hit = {mark.replica for mark in marks}
    well = [r.state for r in state.replicas if r.id not in hit and r.state in (State.TRAINING, *FINISHED)]
    if State.TRAINING in well and len(well) >= policy.min_replicas:
        return ""
    return repeated_failures.repeated(marks, [r.id for r in state.replicas], policy.same_failures)


def _overcome(mark: repeated_failures.PastFailure, state: RunState) -> bool:
    """Has the replica got beyond the step at which it failed?"""
    replica = state.replicas[mark.replica]
    if mark.step is None:
        return replica.progressed > mark.t
    return replica.furthest is not None and replica.furthest > mark.step


def _choose(now: float, r: Replica, state: RunState, policy: Policy, doomed: str) -> Choice:
    if r.state in FINAL:
        return None, r.why or ("all its ranks ended well" if r.state is State.DONE else "it was stopped")
    if r.state is State.ENDING:
        return None, f"its step is being ended: {r.why}"
    if r.state is State.FINISHED and r.id in state.left:
        return EndStep(r.id, State.STOPPED, state.stop, policy.stop_grace), state.stop
    if r.state is State.FINISHED:
        return EndStep(r.id, State.DONE, "all its ranks ended well", policy.stop_grace), "all its ranks ended well"
    late = doomed or _left_behind(now, r, state, policy)
    if late and r.state in RANKS_RUN and state.save and late == state.stop:
        return None, f"{late}; it has {max(0.0, state.save.due - now):.0f} s to save first"
    if late:
        grace = policy.stop_grace if r.state in RANKS_RUN else policy.kill_grace
        return EndStep(r.id, State.STOPPED, late, grace), late
    if slow := _slow_host(r, state, policy):
        return _leave_slow_host(r, slow, state, policy)
    if state.spares and r.failure is not None:
        worn = repeated_failures.worn_out(state.marks, now, policy.host).intersection(r.hosts)
        r = replace(r, suspects=(*sorted(worn), *r.suspects))
    if r.state is State.PARKED:
        return _parked(r, state, policy)
    action, reason = _next(now, r, policy, state.spares)
    if isinstance(action, EndStep) and action.then is State.FAILED and _may_park(r, state, policy):
        if r.state is not State.PENDING:
            return replace(action, then=State.PENDING), reason
        return Park(r.id, reason), reason
    return action, reason


def _slow_host(r: Replica, state: RunState, policy: Policy) -> str:
    """The slow host of a replica in whose place a spare is to stand now, or ''. A replica that trains leaves it only
    while all its peers train, since it takes its state from them."""
    if not (policy.replace_slow and state.spares and state.collective):
        return ""
    peers = [x.state for x in state.replicas if x.id != r.id]
    trained = r.state is State.TRAINING and peers and all(state is State.TRAINING for state in peers)
    slow = (host for host, about in state.slow.items() if about.until is None and host in r.hosts)
    return next(slow, "") if trained or r.state is State.PENDING else ""


def _leave_slow_host(r: Replica, slow: str, state: RunState, policy: Policy) -> Choice:
    if r.state is State.PENDING:
        return TakeSpare(r.id, slow, state.spares[0]), f"the spare {state.spares[0]} takes the place of {slow}"
    return EndStep(r.id, State.PENDING, state.slow[slow].what, policy.kill_grace), state.slow[slow].what


def _may_park(r: Replica, state: RunState, policy: Policy) -> bool:
    """Is it a host that is missing, while enough others go on, or have finished?"""
    others = [x for x in state.replicas if x.id != r.id and x.state is not State.PARKED]
    going_on = any(x.state not in FINAL for x in others)
    enough = sum(x.state not in (State.FAILED, State.STOPPED) and x.then is not State.FAILED for x in others)
    return bool(r.suspects) and going_on and enough >= policy.min_replicas


def _parked(r: Replica, state: RunState, policy: Policy) -> Choice:
    if state.spares and r.suspects:
        spare = next((host for host in state.spares if host in r.suspects), state.spares[0])
        bad = spare if spare in r.suspects else r.suspects[0]
        return TakeSpare(r.id, bad, spare), f"the spare {spare} takes the place of {bad}"
    if not _may_park(r, state, policy):
        return EndStep(r.id, State.FAILED, f"{r.why}; its host did not come back", policy.kill_grace), r.why
    return None, f"{r.why}; there is no spare, so it waits for {', '.join(r.suspects)}, and the others go on"


def _delay(r: Replica, until: float, why: str) -> Delay | None:
    return Delay(r.id, until, why) if r.due != until else None


def _left_behind(now: float, r: Replica, state: RunState, policy: Policy) -> str:
    """Why a replica need not be repaired or waited for, now that others have finished; or ''.

    In a torchft run all replicas train one model. When one of them is done, the training is; a replica
    that starts again would find no peer to heal from and would train from nothing.
    """
    if not state.collective or state.first_done is None or state.is_writing(r):
        return ""
    if r.state not in RANKS_RUN:
        return "the training was finished by its peers"
    missed = None if r.committed is None else _misses(r, state)
    near = missed is not None and missed <= 1
    if near and (r.writing or missed != 1 or not r.phases):
        return ""  # it has a part in what was finished, and may be writing it down
    ago, news_take = now - state.first_done, life_interval(len(state.replicas) * len(r.hosts))
    if r.attempt > 1 and not near and (missed is None or ago > 1.0 + news_take):
        return "the training was finished by its peers"
    # One that has missed the last synchronisation would wait for another one for ever. Its word of having had a part
    # in the last comes within the agent's time-out.
    grace = policy.finish_grace if missed is None else policy.agent_timeout + news_take - 1.0
    return f"its peers finished the training {grace:g} s ago" if ago >= grace else ""


def _finished_step(state: RunState) -> int:
    """The newest step that a replica which has finished has committed. One that has committed less, alone and from
    nothing, because it was started again when its peers were about to leave, has no part in it."""
    return max((r.committed or 0 for r in state.replicas if r.state in FINISHED or r.then is State.DONE), default=0)


def _misses(r: Replica, state: RunState) -> int:
    """Steps that were committed without it."""
    return 0 if r.committed is None else _finished_step(state) - r.committed


def _next(now: float, r: Replica, policy: Policy, spares: Sequence[str]) -> Choice:
    """What a replica needs that has a part in the run."""
    match r.state:
        case State.PENDING if now < r.launch_at:
            return None, f"Slurm does not answer; its step is started in {r.launch_at - now:.1f} s"
        case State.PENDING if r.failure is None:
            return LaunchStep(r.id), "its step is being started"
        case State.LAUNCHING:
            return _launching(now, r, policy)
        case State.READY:
            return _ready(now, r, policy, spares)
        case State.RUNNING:
            return None, f"its ranks run since {now - r.since:.0f} s and have reported no progress yet"
        case State.TRAINING:
            return None, f"it trains since {now - r.since:.0f} s"
        case State.BROKEN:
            what = r.failure.what if r.failure else "a rank failed"
            return ClearRanks(r.id), f"{what}; what is left of the attempt is being ended"
        case State.CLEARING if now - r.since < policy.kill_grace + policy.agent_timeout:
            return None, "what is left of its ranks is being ended"
    return _repair_by_step(now, r, policy, spares)


def _repair_by_step(now: float, r: Replica, policy: Policy, spares: Sequence[str]) -> Choice:
    """Rungs 2 and 3, from any state: end the step if there is one, start it again when it is due, on a spare
    if a host is bad; or give up."""
    count, limit = used(r, BY_STEP, policy.step, now), policy.step.restarts
    what = r.failure.what if r.failure else "its step is gone"
    bad = (_deadly_host(r, policy.step, now) or _bad_host(r, count, count >= limit)) if spares else ""
    if count >= limit and not bad:
        why = f"{what}; {len(r.restarts)} restarts are used up"
        return EndStep(r.id, State.FAILED, why, policy.kill_grace), why
    if r.state is not State.PENDING:
        return EndStep(r.id, State.PENDING, what, policy.kill_grace), f"{what}; its step is started again"
    if bad:
        return TakeSpare(r.id, bad, spares[0]), f"{what}; the spare {spares[0]} takes the place of {bad}"
    at, used_up = due(r, policy), f"({count} of {limit} step restarts used)"
    if at > now:
        return _delay(r, at, what), f"{what}; its step is started again in {at - now:.1f} s {used_up}"
    return LaunchStep(r.id), f"{what}; its step is started again {used_up}"


def _bad_host(r: Replica, count: int, used_up: bool) -> str:
    """The host that a spare should replace, or ''. `count` step restarts have been used on the present hosts.

    One whose agent fell silent, or that failed its check, or whose agent did not come up a second time: a busy
    Slurm may refuse a step once. Or, when the restarts are used up, the one on which the replica failed last; a
    program that has never got on anywhere fails on every host, and takes no spare.
    """
    if r.suspects and (count or used_up or not (r.failure and r.failure.launch and not r.failure.unfit)):
        return r.suspects[0]
    host = r.failure.host if r.failure else ""
    return host if used_up and r.ever_joined and host in r.hosts else ""


def _deadly_host(r: Replica, budget: Budget, now: float) -> str:
    """The host on which more than one step of the replica has died by itself, or ''."""
    recent = [host for t, host in r.deaths if now - t < budget.seconds or t > r.progressed]
    return next((host for host in r.hosts if recent.count(host) > 1), "")


def _launching(now: float, r: Replica, policy: Policy) -> Choice:
    missing = len(r.hosts) - len(r.agents)
    if now - r.since < policy.launch_timeout:
        return None, f"its step was started, {missing} of {len(r.hosts)} agents have not reported"
    why = f"{missing} agents did not report within {policy.launch_timeout:g} s"
    return EndStep(r.id, State.PENDING, why, policy.kill_grace), why


def _ready(now: float, r: Replica, policy: Policy, spares: Sequence[str]) -> Choice:
    if r.failure is None or r.failure.attempt != r.attempt or r.attempt == 0:
        return StartRanks(r.id, r.attempt + 1, ""), "its ranks are being started"
    if r.restarts and r.restarts[-1][1] != IN_PLACE and r.restarts[-1][0] > r.failure.t:
        return StartRanks(r.id, r.attempt + 1, ""), "its ranks are being started in a new step"
    count, limit = used(r, IN_PLACE, policy.in_place, now), policy.in_place.restarts
    if count >= limit or (spares and r.suspects):
        return _repair_by_step(now, r, policy, spares)
    what, at = r.failure.what, due(r, policy)
    if at > now:
        return _delay(r, at, what), f"{what}; restarted in place in {at - now:.1f} s ({count} of {limit} used)"
    return StartRanks(r.id, r.attempt + 1, IN_PLACE), f"{what}; restarted in place"


def _verdict(state: RunState, policy: Policy) -> EndRun:
    """The exit code of a run whose replicas are all in a final state."""
    done = [r for r in state.replicas if r.state is State.DONE]
    failed = [r for r in state.replicas if r.state is State.FAILED]
    behind = [r for r in done if state.collective and _misses(r, state) > 1]
    why = f"{len(done) - len(behind)} of {len(state.replicas)} replicas finished"
    for r in behind:
        why += f"; replica {r.id} ended at step {r.committed} of {_finished_step(state)} and has other weights"
    if done and state.writes.final_error:
        why += f", but the final checkpoint is missing: {next(iter(state.writes.final_error.values()))}"
        return EndRun(state.stop_code if state.stop else EXIT_FAILED, why)
    if done and state.collective and state.broken_off and state.broken_off[1] >= _finished_step(state) - 1:
        why += f", but replica {state.broken_off[0]} did not write the last checkpoint to its end"
        return EndRun(state.stop_code if state.stop else EXIT_FAILED, why)
    # In a torchft run the replicas train one model: when one has finished, the training is finished.
    if len(done) == len(state.replicas) or (done and state.collective):
        return EndRun(EXIT_DONE, why)
    if state.stop:
        return EndRun(state.stop_code, state.stop)
    again = _again_and_again(state, policy)
    if again:
        return EndRun(EXIT_PERMANENT, again)
    if not failed:  # those that waited for hosts were too many
        return EndRun(EXIT_FAILED, next((r.why for r in state.replicas if r.why), why))
    if any(r.ever_joined for r in failed):
        return EndRun(EXIT_FAILED, f"{len(failed)} of {len(state.replicas)} replicas failed")
    if all(r.failure is not None and r.failure.launch for r in failed):
        return EndRun(EXIT_LAUNCH, "no step could be started")
    return EndRun(EXIT_PERMANENT, "it failed again and again without any progress")
