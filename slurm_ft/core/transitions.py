"""The state machine: pure functions that apply an event to a replica and to the run.

    replica = TRANSITIONS[replica.state][event.kind](replica, event)
    state = observe(state, event)

An event that is not listed for the replica's state is stale and changes nothing. `RUN_HANDLERS` has the events that
concern the whole run.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import reduce

from slurm_ft.core import jit, known_errors, move_transitions, nonfinite, phases, repeated_failures, saves
from slurm_ft.core.commits import from_record
from slurm_ft.core.events import Event, Kind, fast_replace, get_int, get_reason, occurred_at
from slurm_ft.core.phases import TRAIN
from slurm_ft.core.reasons import Reason
from slurm_ft.core.state import (
    ASSUME_PROGRESS_AFTER,
    BY_STEP,
    FINAL,
    FREE,
    IN_PLACE,
    RANKS_RUN,
    SPARE,
    Divergence,
    Failure,
    LostHost,
    Outage,
    Replica,
    RunState,
    State,
    Straggler,
)
from slurm_ft.errors import EXIT_LAUNCH, EXIT_TRY_AGAIN

Handler = Callable[[Replica, Event], Replica]

NODE_FAILURE = re.compile(r"Node failure on ([\w.-]+)")
"""Matches srun's error for a node that Slurm has marked as down."""
AGENT_DIED = re.compile(r"srun: error: ([\w.-]+): task \d+: ")
"""Matches srun's error for a task that died, and captures the node of that agent."""

LAUNCH_BACKOFF = 2.0
MAX_LAUNCH_BACKOFF = 30.0
"""The initial and the maximum delay, in seconds, before retrying a launch that Slurm did not respond to."""
MAX_REFUSALS = 12
"""After a Slurm outage, refused launches count as failures only from this many consecutive tries on."""


def _step_launched(r: Replica, e: Event) -> Replica:
    last = r.restarts[-1] if r.restarts else None
    new_host = last is not None and last[1] == SPARE and r.failure is not None and last[0] > r.failure.t
    restart = ((e.t, FREE if e.data.get("free") else BY_STEP),) if r.failure and not new_host else ()
    fresh = replace(r, agents={}, addresses={}, phases={}, unreachable={}, restarts=r.restarts + restart)
    fields = {"pid": e.data.get("pid"), "step_name": str(e.data.get("name", ""))}
    return fresh.to(State.LAUNCHING, e.t, step=int(e.data["step"]), **fields)


def _agent_joined(r: Replica, e: Event) -> Replica:
    index = int(e.data["index"])
    r = replace(
        r,
        suspects=tuple(host for host in r.suspects if r.hosts[index : index + 1] != (host,)),
        untested=tuple(host for host in r.untested if r.hosts[index : index + 1] != (host,)),
        agents={**r.agents, index: int(e.data["port"])},
        addresses={**r.addresses, index: str(e.data.get("address", ""))},
        unanswered=0,
        launch_at=0.0,
    )
    return r.to(State.READY, e.t) if r.complete else r


def _ranks_started(r: Replica, e: Event) -> Replica:
    restart = ((e.t, FREE if e.data.get("free") else IN_PLACE),) if e.data.get("rung") == IN_PLACE else ()
    fresh = replace(r, done_ranks=frozenset(), committed=None, phases={}, restarts=r.restarts + restart)
    if r.rank_counts:
        fresh = replace(fresh, ranks_per_host=r.rank_counts[0], rank_counts=())
    return fresh.to(State.RUNNING, e.t, attempt=int(e.data["attempt"]))


def _launcher(r: Replica, e: Event) -> Replica:
    """Takes the number of ranks per node from the first node that reports each launcher."""
    counts = r.rank_counts or (r.ranks_per_host,)
    if e.data.get("stage") != len(counts):
        return r
    count = int(e.data["ranks_per_host"])
    return replace(r, ranks_per_host=count, rank_counts=(*counts, count))


def is_behind(r: Replica, attempt: int) -> bool:
    """Returns whether the recorded state must catch up with agents that are already at `attempt`."""
    return attempt > r.attempt and r.state in RANKS_RUN | {State.READY, State.BROKEN, State.CLEARING}


def ranks_taken_over(r: Replica, e: Event) -> Replica:
    """Adopts an attempt that the previous controller started but crashed before logging. The agents then resend their
    messages. The field `meet` is the rendezvous address."""
    if not is_behind(r, int(e.data["attempt"])):
        return r
    host, port = e.data["meet"]
    return replace(_ranks_started(r, e), agents={**r.agents, 0: int(port)}, addresses={**r.addresses, 0: str(host)})


def _progressed(r: Replica, e: Event) -> Replica:
    return r.to(State.TRAINING, e.t, streak=0, ever_joined=True, progressed=e.t)


def _failure(e: Event, launch: bool = False) -> Failure:
    data = e.data
    return Failure(
        t=e.t - float(data.get("age", 0.0)),
        what=str(data.get("what", "the replica exited")),
        host=str(data.get("host", _died_on(e))),
        rank=data.get("rank"),
        attempt=int(data.get("attempt", 0)),
        log=str(data.get("log", "")),
        traceback=str(data.get("traceback", "")),
        launch=launch,
        hung=data.get("hung") is True,
        nonfinite=data.get("nonfinite") is True,
        diverged=data.get("parted") is True,
        refused=data.get("refused") is True,
        cause=known_errors.classify(data) if e.kind is Kind.RANK_FAILED else "",
    )


def _with_failure(r: Replica, failure: Failure) -> Replica:
    silent = r.suspects if failure.launch else ()
    if failure.launch and r.pid is not None:  # without a PID, the launcher failed, not a node
        silent = tuple(host for index, host in enumerate(r.hosts) if index not in r.agents)
        if len(silent) > 1 and len(silent) == len(r.hosts):
            silent = r.suspects or r.untested  # one bad node keeps the whole job step from starting
    first = r.first_failure or failure
    return replace(r, failure=failure, first_failure=first, streak=r.streak + 1, suspects=silent, agents={}, phases={})


def _failed(state: State) -> Handler:
    """Returns a handler that records the attempt's failure and moves the replica to `state`."""

    def handler(r: Replica, e: Event) -> Replica:
        failure = replace(_failure(e, launch=r.state is State.LAUNCHING), jit_resume=_is_failed_jit_resume(r, e))
        failed = _with_failure(r, failure).to(state, e.t)
        if r.state is State.RUNNING and _ran_long(r, e) and not e.data.get("hung"):
            return replace(failed, ever_joined=True, progressed=r.since + ASSUME_PROGRESS_AFTER, streak=1)
        return failed

    return handler


def _is_failed_jit_resume(r: Replica, e: Event) -> bool:
    return e.kind is Kind.RANK_FAILED and r.jit.may_have_caused(r.attempt, get_int(e.data, "train_step"))


def _ran_long(r: Replica, e: Event) -> bool:
    return r.state in RANKS_RUN and e.t - r.since > ASSUME_PROGRESS_AFTER


def _unreachable(r: Replica, e: Event) -> Replica:
    unreachable = {str(e.data.get("host", "")): occurred_at(e), **r.unreachable}
    return replace(r, unreachable=unreachable, survivors_armed=bool(e.data.get("survivors_armed")))


def _reconnected(r: Replica, e: Event) -> Replica:
    return replace(r, unreachable={host: t for host, t in r.unreachable.items() if host != e.data.get("host")})


def _agent_lost(r: Replica, e: Event) -> Replica:
    """Marks the node of an agent without heartbeats as suspect. An agent that has `exited` counts like the exit of
    its job step, which is only delayed for a just-in-time checkpoint."""
    lost = r.to(State.LOST, e.t) if r.state in (State.BROKEN, State.CLEARING) else _failed(State.LOST)(r, e)
    named = [str(e.data["host"])] if "host" in e.data else []
    if e.data.get("exited"):
        lost = replace(lost, deaths=(*lost.deaths, *((e.t, host) for host in named)))
        named = []
    return replace(lost, suspects=tuple(dict.fromkeys((*lost.suspects, *named, *r.unreachable))))


def _one_more_lost(r: Replica, e: Event) -> Replica:
    """Marks another node as suspect while the job step is already being stopped."""
    host = str(e.data.get("host", ""))
    known = not host or host in r.suspects or (r.state is State.ENDING and r.then is not State.PENDING)
    return r if known else replace(r, suspects=(*r.suspects, host))


def _host_unhealthy(r: Replica, e: Event) -> Replica:
    """Gives up the job step because a node failed its health check before the ranks started."""
    host = str(e.data.get("host", r.hosts[0]))
    if r.state is State.LAUNCHING:
        failure = _failure(e, launch=True)
        r = _with_failure(r, replace(failure, what=f"{host} failed its health check: {failure.what}", unhealthy=True))
    return r.to(State.LOST, e.t, suspects=(host,))


def _rank_done(r: Replica, e: Event) -> Replica:
    done = r.done_ranks | {int(e.data["rank"])}
    r = replace(r, done_ranks=done)
    return r.to(State.FINISHED, e.t) if len(done) == r.ranks else r


def _clearing(r: Replica, e: Event) -> Replica:
    return r.to(State.CLEARING, e.t, agents={})


def _cleared_already(r: Replica, e: Event) -> Replica:
    """Handles the response to a clear command that the previous controller sent but did not log."""
    return _agent_cleared(_clearing(r, e), e)


def _agent_cleared(r: Replica, e: Event) -> Replica:
    r = replace(r, agents={**r.agents, int(e.data["index"]): int(e.data["port"])})
    return r.to(State.READY, e.t) if r.complete else r


def _step_ending(r: Replica, e: Event) -> Replica:
    then = State(e.data["then"])
    why = str(e.data.get("why", ""))
    if get_reason(e.data) is Reason.MOVE:  # without a failure, the next launch is no restart
        r = replace(r, failure=None, outage=None, phases={})
    elif r.state in RANKS_RUN and then is State.PENDING:  # earlier releases replaced a straggler this way
        r = _with_failure(r, Failure(t=e.t, what=why, attempt=r.attempt))
    if r.state is State.LAUNCHING and then is State.PENDING:  # the launch timed out
        r = _with_failure(r, Failure(t=e.t, what=why, launch=True))
    return r.to(then if r.pid is None else State.ENDING, e.t, then=then, why=why, reason_code=get_reason(e.data))


def _delayed(r: Replica, e: Event) -> Replica:
    return replace(r, due=float(e.data.get("until", 0.0)))


def _parked(r: Replica, e: Event) -> Replica:
    return r.to(State.PARKED, e.t, why=str(e.data.get("why", "")))


def _host_replaced(r: Replica, e: Event) -> Replica:
    """Swaps in a spare node and resets the failure streak."""
    hosts = tuple(str(e.data["spare"]) if host == e.data["bad"] else host for host in r.hosts)
    missing = tuple(host for host in r.suspects if host != e.data["bad"])
    spare = str(e.data["spare"])
    return replace(
        r,
        hosts=hosts,
        suspects=missing,
        streak=0,
        restarts=r.restarts if e.data.get("planned") else (*r.restarts, (e.t, SPARE)),
        unreachable={host: t for host, t in r.unreachable.items() if host != e.data["bad"]},
        untested=(*(host for host in r.untested if host != e.data["bad"]), spare),
        trials={**r.trials, spare: e.t} if e.data.get("trial") else r.trials,
    )


def _unparked(r: Replica, e: Event) -> Replica:
    """Swaps in a spare node, and unparks the replica if no other node is missing."""
    replaced = _host_replaced(r, e)
    return replaced if replaced.suspects else replaced.to(State.PENDING, e.t, why="")


def _launch_failed(r: Replica, e: Event) -> Replica:
    """Handles a job step that exited before its agents connected. If Slurm did not respond, that costs no restart
    budget, and the launch is retried with exponential backoff."""
    # Right after a restart, slurmctld does not know all job steps yet and refuses some launches.
    recovering = 0 < r.unanswered < MAX_REFUSALS and e.data.get("code") == EXIT_LAUNCH
    if not e.data.get("unanswered") and not recovering:
        return _step_gone(r, e)
    restarts = r.restarts[:-1] if r.restarts[-1:] in (((r.since, BY_STEP),), ((r.since, FREE),)) else r.restarts
    wait = min(LAUNCH_BACKOFF * 2.0 ** min(r.unanswered, 10), MAX_LAUNCH_BACKOFF)
    later = replace(r, restarts=restarts, unanswered=r.unanswered + 1, launch_at=e.t + wait)
    return later.to(State.PENDING, e.t, pid=None, agents={})


def _step_gone(r: Replica, e: Event) -> Replica:
    """Handles an unexpected exit of the job step. In a multi-node replica, the nodes that srun reports as failed become
    suspects. For a single node, the next launch shows whether it is down."""
    failed = _step_gone_after_failure(_failed(State.PENDING)(r, e), e)
    named = NODE_FAILURE.findall(str(e.data.get("what", ""))) if len(r.hosts) > 1 else ()
    down = (host for host in r.hosts if host in named or host in r.unreachable)
    return replace(failed, suspects=tuple(dict.fromkeys((*failed.suspects, *down))))


def _step_gone_after_failure(r: Replica, e: Event) -> Replica:
    host = _died_on(e)
    return r.to(State.PENDING, e.t, pid=None, agents={}, deaths=(*r.deaths, (e.t, host)) if host else r.deaths)


def _died_on(e: Event) -> str:
    """Returns the node that srun blames for the exit of a job step, or ''."""
    named = AGENT_DIED.search(str(e.data.get("what", ""))) if e.kind is Kind.STEP_EXITED else None
    return named.group(1) if named else ""


def _step_ended(r: Replica, e: Event) -> Replica:
    return r.to(State.DONE if r.state is State.FINISHED else r.then, e.t, pid=None, agents={})


_END: dict[Kind, Handler] = {Kind.STEP_ENDING: _step_ending}
_WITH_A_STEP: dict[Kind, Handler] = {Kind.AGENT_LOST: _agent_lost, Kind.STEP_EXITED: _step_gone, **_END}
_AFTER_FAILURE: dict[Kind, Handler] = {**_WITH_A_STEP, Kind.STEP_EXITED: _step_gone_after_failure}
_RANKS_RUN: dict[Kind, Handler] = {
    Kind.RANK_FAILED: _failed(State.BROKEN),
    Kind.RANK_DONE: _rank_done,
    Kind.LAUNCHER: _launcher,
    Kind.AGENT_UNREACHABLE: _unreachable,
    Kind.AGENT_RECONNECTED: _reconnected,
    **_WITH_A_STEP,
}

TRANSITIONS: dict[State, dict[Kind, Handler]] = {
    State.PENDING: {
        Kind.STEP_LAUNCHED: _step_launched,
        Kind.HOST_REPLACED: _host_replaced,
        Kind.DELAYED: _delayed,
        Kind.PARKED: _parked,
        **_END,
    },
    State.PARKED: {Kind.HOST_REPLACED: _unparked, **_END},
    State.LAUNCHING: {
        **_WITH_A_STEP,
        Kind.AGENT_JOINED: _agent_joined,
        Kind.HOST_UNFIT: _host_unhealthy,
        Kind.STEP_EXITED: _launch_failed,
    },
    State.READY: {Kind.RANKS_STARTED: _ranks_started, Kind.DELAYED: _delayed, **_WITH_A_STEP},
    State.RUNNING: {Kind.PROGRESSED: _progressed, **_RANKS_RUN},
    State.TRAINING: _RANKS_RUN,
    State.BROKEN: {Kind.CLEARING: _clearing, Kind.AGENT_CLEARED: _cleared_already, **_AFTER_FAILURE},
    State.CLEARING: {Kind.AGENT_CLEARED: _agent_cleared, Kind.HOST_UNFIT: _host_unhealthy, **_AFTER_FAILURE},
    State.LOST: {Kind.STEP_EXITED: _step_gone_after_failure, Kind.AGENT_LOST: _one_more_lost, **_END},
    State.FINISHED: {Kind.STEP_EXITED: _step_ended, **_END},
    State.ENDING: {Kind.STEP_EXITED: _step_ended, Kind.STEP_ENDING: _step_ending, Kind.AGENT_LOST: _one_more_lost},
    State.DONE: {},
    State.FAILED: {},
    State.STOPPED: {},
}

_ATTEMPT_EVENTS = frozenset(
    {Kind.PROGRESSED, Kind.RANK_FAILED, Kind.RANK_DONE, Kind.AGENT_CLEARED, Kind.COMMIT, Kind.PHASE, Kind.LAUNCHER}
)
_JOB_STEP_EVENTS = frozenset(
    {
        Kind.AGENT_JOINED,
        Kind.AGENT_LOST,
        Kind.AGENT_UNREACHABLE,
        Kind.AGENT_RECONNECTED,
        Kind.STEP_EXITED,
        Kind.HOST_UNFIT,
    }
)


def is_stale(r: Replica, e: Event) -> bool:
    """Returns whether the event belongs to an attempt or job step other than the current one."""
    if e.kind in _ATTEMPT_EVENTS and e.data.get("attempt", r.attempt) != r.attempt:
        return True
    return e.kind in _JOB_STEP_EVENTS and e.data.get("step", r.step) != r.step


def fold(events: Iterable[Event]) -> RunState:
    """Replays events and returns the resulting state."""
    return reduce(observe, events, RunState())


def observe(state: RunState, event: Event) -> RunState:
    """Returns the state after this event. Never raises for an event that the controller can log."""
    if event.kind in RUN_HANDLERS:
        return RUN_HANDLERS[event.kind](state, event)
    if event.kind in (Kind.HOST_UNFIT, Kind.HOST_FIT):
        state = _update_health(state, event)
    if event.replica is None or not 0 <= event.replica < len(state.replicas):
        return state
    replica = state.replicas[event.replica]
    return state if is_stale(replica, event) else _apply_to_replica(state, replica, event)


def _run_started(_: RunState, event: Event) -> RunState:
    data = event.data
    ranks = int(event.data["ranks_per_host"])
    # A requeued run continues its numbering, so that no attempt's files are overwritten.
    attempts = data.get("attempts", {})
    steps = data.get("steps", {})
    replicas = [
        Replica(
            i, tuple(hosts), ranks, since=event.t, attempt=int(attempts.get(str(i), 0)), step=int(steps.get(str(i), 0))
        )
        for i, hosts in enumerate(data["replicas"])
    ]
    return RunState(
        tuple(replicas),
        started=event.t,
        spares=tuple(data.get("spares", ())),
        trained=bool(data.get("trained")),
        faulty=frozenset(data.get("bad_hosts", ())),
    )


def _stop_requested(state: RunState, event: Event) -> RunState:
    """Applies a stop request. The first one wins, except that a user's stop overrides one that would requeue the
    job."""
    why = str(event.data["why"])
    code = int(event.data["code"])
    reason = get_reason(event.data)
    if state.giving_up and state.save and "within" in event.data:  # a time limit shortens the wait for a checkpoint
        due = min(state.save.due, event.t + float(event.data["within"]))
        state = replace(state, save=replace(state.save, due=due), giving_up=False)
    if state.stop and not (state.stop_code == EXIT_TRY_AGAIN and reason is Reason.USER_STOP):
        return state
    if state.save and not state.stop and "within" in event.data:  # an open request gets the deadline of the stop
        state = replace(state, save=replace(state.save, due=event.t + float(event.data["within"])))
    return replace(state, stop=why, stop_code=code, stop_reason=reason, giving_up=bool(event.data.get("giving_up")))


def _checkpoint(state: RunState, event: Event) -> RunState:
    interrupted_write = None if event.data.get("complete") and event.data.get("final") else state.interrupted_write
    return replace(state, writes=state.writes.observe(event), interrupted_write=interrupted_write)


def _jit(state: RunState, event: Event) -> RunState:
    if event.replica is None or not 0 <= event.replica < len(state.replicas):
        return state
    replica = state.replicas[event.replica]
    return state.with_replica(replace(replica, jit=replica.jit.observe(event)))


def _save_response(state: RunState, event: Event) -> RunState:
    return replace(state, save=saves.observe(state.save, event)) if state.save else state


def _host_returned(state: RunState, event: Event) -> RunState:
    host = str(event.data.get("host", ""))
    if host not in state.lost:
        return state
    lost = {name: entry for name, entry in state.lost.items() if name != host}
    return move_transitions.withhold_drained(replace(state, lost=lost, spares=(*state.spares, host)))


def _host_removed(state: RunState, event: Event) -> RunState:
    host = str(event.data.get("host", ""))
    for r in state.replicas:
        if host in r.hosts and host not in r.suspects and r.state not in RANKS_RUN | FINAL:
            state = state.with_replica(replace(r, suspects=(*r.suspects, host)))
    spares = tuple(spare for spare in state.spares if spare != host)
    return replace(state, removed=state.removed | {host}, spares=spares)


def _host_placed(state: RunState, event: Event) -> RunState:
    """Moves a logical node to another Kubernetes node. What was found wrong with it stays with the previous one."""
    host = str(event.data["host"])
    node = str(event.data["node"])
    previous = state.nodes.get(host, node)
    state = replace(state, nodes={**state.nodes, host: node})
    if previous == node:
        return state
    if host in state.bad_hosts:
        state = replace(state, faulty=state.faulty - {host} | {previous})
    unhealthy = {previous if name == host else name: error for name, error in state.unhealthy.items() if name != node}
    return _end_straggler(replace(state, unhealthy=unhealthy), host, event.t)


def _layout(state: RunState, event: Event) -> RunState:
    if event.data.get("relaunch"):
        return replace(state, relaunch=int(event.data["replicas"]))
    return replace(state, layout_confirmed=True)


def _weights(state: RunState, event: Event) -> RunState:
    data = event.data
    outliers = tuple((int(replica), int(rank)) for replica, rank in data.get("odd", ()))
    if not outliers:
        return replace(state, divergence=None)
    clear = bool(data["clear"])
    within = bool(data["within"])
    return replace(
        state, divergence=Divergence(int(data["step"]), outliers, clear, within, data["equal_at"], data["what"])
    )


def _host_slow(state: RunState, event: Event) -> RunState:
    entry = Straggler(float(event.data.get("since", event.t)), str(event.data.get("what", "")))
    return replace(state, slow={**state.slow, str(event.data.get("host", "")): entry})


def _end_straggler(state: RunState, host: str, t: float) -> RunState:
    known = state.slow.get(host)
    if known is None or known.until is not None:
        return state
    return replace(state, slow={**state.slow, host: replace(known, until=t)})


def _commits(state: RunState, event: Event) -> RunState:
    replicas = list(state.replicas)
    for numbers, batch in from_record(event):
        for number in numbers:
            if batch.committed and number < len(replicas):
                replicas[number] = _with_commit(replicas[number], batch.last, batch.train and batch.train[1])
    return replace(state, replicas=tuple(replicas))


def _phases(state: RunState, event: Event) -> RunState:
    return _set_phases(state, phases.from_record(event))


RUN_HANDLERS: Mapping[Kind, Callable[[RunState, Event], RunState]] = {
    Kind.RUN_STARTED: _run_started,
    Kind.STOP_REQUESTED: _stop_requested,
    Kind.RUN_ENDED: lambda state, event: replace(state, ended=int(event.data["code"])),
    Kind.QUORUM: lambda state, _: replace(state, uses_torchft=True),
    Kind.COMMITS: _commits,
    Kind.PHASES: _phases,
    Kind.SEPARATE: lambda state, _: replace(state, separate=True),
    Kind.LAYOUT: _layout,
    Kind.WEIGHTS: _weights,
    Kind.NONFINITE: nonfinite.observe,
    Kind.SAVE_REQUESTED: lambda state, event: replace(state, save=saves.requested(event)),
    Kind.SAVE_ASKED: _save_response,
    Kind.SAVED: _save_response,
    Kind.SAVE_EXTENDED: _save_response,
    Kind.SAVE_ENDED: lambda state, event: replace(move_transitions.save_ended(state, event), save=None),
    Kind.CHECKPOINT_STARTED: _checkpoint,
    Kind.CHECKPOINT_ENDED: _checkpoint,
    Kind.JIT_STARTED: _jit,
    Kind.JIT_ENDED: lambda state, event: move_transitions.jit_ended(_jit(state, event), event),
    Kind.HOST_RETURNED: _host_returned,
    Kind.HOST_PLACED: _host_placed,
    Kind.HOST_REMOVED: _host_removed,
    Kind.QUORUM_LOWERED: lambda state, _: replace(state, quorum_lowered=True),
    Kind.HOST_SLOW: _host_slow,
    Kind.HOST_STEADY: lambda state, event: _end_straggler(state, str(event.data.get("host", "")), event.t),
    **move_transitions.HANDLERS,
}


def _update_health(state: RunState, event: Event) -> RunState:
    host = str(event.data.get("host", ""))
    others = {name: what for name, what in state.unhealthy.items() if name != host}
    if event.kind is Kind.HOST_UNFIT:
        others[host] = str(event.data.get("what", ""))
    return replace(state, unhealthy=others)


def _apply_to_replica(state: RunState, replica: Replica, event: Event) -> RunState:
    if event.kind is Kind.RANKS_STARTED and "meet" in event.data:
        return state.with_replica(ranks_taken_over(replica, event))
    if event.kind is Kind.MEMBER and replica.state is State.RUNNING:
        return replace(state, longest_startup=max(state.longest_startup, occurred_at(event) - replica.since))
    if event.kind is Kind.PROGRESS:
        return state.with_replica(_with_training_step(replica, event.data.get("step")))
    if event.kind is Kind.COMMIT:
        return _committed(state, _with_training_step(replica, event.data.get("train_step")), event)
    if event.kind is Kind.PHASE:
        if event.data.get("source") in jit.SOURCES and not state.uses_torchft:
            resumed = replica.jit.resumed(replica.attempt, get_int(event.data, "source_step"))
            state = state.with_replica(replace(replica, jit=resumed))
        return _set_phases(state, [(replica.id, int(event.data.get("rank", 0)), str(event.data.get("phase", "")))])
    if event.kind is Kind.AGENT_JOINED:  # the node passed its health check
        state = _update_health(state, event)
    if event.kind is Kind.RANK_DONE:
        state = _set_phases(
            state, [(replica.id, rank, "") for rank in _ranks_leaving_phase(replica, int(event.data["rank"]))]
        )
        replica = state.replicas[replica.id]
    handler = TRANSITIONS[replica.state].get(event.kind)
    if handler is None:
        return state
    after = handler(replica, event)
    if not state.trained and (after.ever_joined or (event.kind is Kind.STEP_ENDING and _ran_long(replica, event))):
        state = replace(state, trained=True)
    after = _track_outage(replica, after, event, state.trained)
    state = _after_failure(state.with_replica(after), replica, after, event)
    return _propagate_to_run(state, replica, after, event)


def _with_training_step(replica: Replica, step: object) -> Replica:
    furthest = _furthest(replica, step)
    return replica if furthest == replica.furthest else fast_replace(replica, furthest=furthest)


def _furthest(replica: Replica, step: object) -> int | None:
    if not isinstance(step, int) or (replica.furthest is not None and step <= replica.furthest):
        return replica.furthest
    return step


def _committed(state: RunState, replica: Replica, event: Event) -> RunState:
    step = event.data.get("step")
    if event.data.get("committed") and isinstance(step, int):
        replica = _with_commit(replica, step, None)
    return state.with_replica(replica)


def _with_commit(replica: Replica, step: int, train_step: int | None) -> Replica:
    """Returns the replica after it has committed this sync step."""
    further = replica.committed is not None and step > replica.committed  # then its checkpoint is finished
    phases = dict.fromkeys(replica.phases, TRAIN) if further and replica.writing else replica.phases
    return fast_replace(replica, committed=step, furthest=_furthest(replica, train_step), phases=phases)


def _ranks_leaving_phase(replica: Replica, rank: int) -> set[int]:
    """Returns the ranks whose phase ends when `rank` exits with code 0. A node's first rank reports the phase for the
    whole node, so its phase lasts until the node's last rank exits."""
    first = rank - rank % replica.ranks_per_host
    others = set(range(first, first + replica.ranks_per_host)) - replica.done_ranks - {rank}
    return {rank} - {first} if others else {rank, first}


def _set_phases(state: RunState, updates: Iterable[tuple[int, int, str]]) -> RunState:
    """Applies (replica, rank, phase) updates. The phase is '' for a rank that exited with code 0."""
    replicas = list(state.replicas)
    written = False
    for number, rank, phase in updates:
        if number < len(replicas) and replicas[number].state in RANKS_RUN | {State.ENDING}:
            before = replicas[number]
            replicas[number] = after = fast_replace(before, phases={**before.phases, rank: phase})
            written = written or (before.writing and not after.writing)
    return replace(state, replicas=tuple(replicas), interrupted_write=None if written else state.interrupted_write)


def _after_failure(state: RunState, before: Replica, after: Replica, event: Event) -> RunState:
    """Adds a new failure to the run's history, and records a checkpoint that a failure or a stop interrupted."""
    if event.kind is Kind.STEP_ENDING and after.reason_code is Reason.MOVE:
        return state
    failed = after.failure is not before.failure
    stopped = event.kind is Kind.STEP_ENDING and before.state in RANKS_RUN
    if (failed or stopped) and before.writing and before.committed is not None:
        state = replace(state, interrupted_write=(before.id, before.committed))
    if failed and after.failure:
        record = _failure_record(before, event, after.failure.cause)
        state = _clear_suspicion(
            replace(state, failures=(*state.failures, record)[-repeated_failures.MAX_HISTORY :]), record
        )
        if record.cause == known_errors.GPU and record.host:
            state = replace(state, faulty=state.faulty | {record.host})
        if after.failure.nonfinite:
            state = nonfinite.mark_blamed(state, record.host, event.t)
    return state


def _track_outage(before: Replica, after: Replica, event: Event, trained: bool) -> Replica:
    """Starts or extends the replica's outage if the event is a failure of the infrastructure."""
    failure = after.failure if after.failure is not before.failure else None
    agent_lost = (event.kind is Kind.AGENT_LOST and not event.data.get("exited")) or event.data.get("evicted")
    if failure is None and not agent_lost:
        return after
    step = event.data.get("train_step")
    outage = None if failure and _has_recovered(before, event) else before.outage
    node_lost = agent_lost or (before.state in RANKS_RUN and after.suspects)
    transient = failure and (failure.launch or failure.cause in known_errors.TRANSIENT)
    if node_lost or (transient and (trained or outage)):
        if outage is None:
            outage = Outage(occurred_at(event), event.t, step=step)
        else:
            outage = Outage(outage.first, event.t, outage.failures + bool(failure), step or outage.step)
    return replace(after, outage=outage)


def _has_recovered(r: Replica, failure: Event) -> bool:
    """Returns whether the failed attempt had overcome the last outage. Resuming from a checkpoint and failing at the
    same step again, as on an unreadable file, does not count."""
    step = failure.data.get("train_step")
    if r.outage and isinstance(step, int) and isinstance(r.outage.step, int):
        return step > r.outage.step or (step < r.outage.step and _ran_long(r, failure))
    if r.furthest is None and (failure.kind is Kind.RANK_FAILED or r.state is State.RUNNING):
        return _ran_long(r, failure)  # the program reports no step numbers
    return r.state is State.TRAINING


def _clear_suspicion(state: RunState, record: repeated_failures.PastFailure) -> RunState:
    """Makes a suspected node a spare again if the same failure recurs without it."""
    for host, lost in state.lost.items():
        old = lost.suspected_of
        if (
            old
            and old.signature
            and (old.replica, old.signature) == (record.replica, record.signature)
            and not state.has_overcome(old)
        ):
            state = _host_returned(state, Event(record.t, Kind.HOST_RETURNED, data={"host": host}))
    return state


def _failure_record(before: Replica, event: Event, cause: str) -> repeated_failures.PastFailure:
    step = event.data.get("train_step")
    host = str(event.data.get("host", ""))
    ran_long = step is None and _ran_long(before, event)
    counts = event.kind is Kind.RANK_FAILED and not _is_failed_jit_resume(before, event)
    sign = repeated_failures.signature(event.data, ran_long) if counts else ""
    return repeated_failures.PastFailure(event.t, before.id, host, sign, step if isinstance(step, int) else None, cause)


def _propagate_to_run(state: RunState, before: Replica, after: Replica, event: Event) -> RunState:
    """Updates the run's nodes and its completion state after a replica's transition."""
    match event.kind:
        case Kind.RANK_DONE if state.stop and state.save and state.save.asked(after.id, after.attempt):
            return replace(state, left=state.left | {after.id})
        case Kind.STEP_ENDING if after.reason_code is Reason.MOVE:
            return move_transitions.update_current(state, stopped=True)
        case Kind.HOST_REPLACED:
            return _spare_taken(state, before, event)
        case Kind.PARKED:
            why = str(event.data.get("why", ""))
            return replace(state, lost={**state.lost, **{host: LostHost(event.t, why) for host in before.suspects}})
    done = after.state in (State.FINISHED, State.DONE)
    if not done or state.first_done is not None:
        return state
    return replace(state, first_done=event.t, late_writers=frozenset(r.id for r in state.replicas if r.writing))


def _spare_taken(state: RunState, before: Replica, event: Event) -> RunState:
    bad = str(event.data["bad"])
    spare = event.data["spare"]
    state = replace(state, spares=tuple(host for host in state.spares if host != spare))
    state = move_transitions.reclaim(state, spare)
    if event.data.get("planned"):
        return _end_straggler(move_transitions.spare_taken(state, event), bad, event.t)
    if bad == spare or before.state is State.PARKED:  # in `lost` since parking, unless it has returned
        return state
    state = _end_straggler(state, bad, event.t)
    record = (
        next((m for m in reversed(state.failures) if m.replica == before.id), None) if event.data.get("trial") else None
    )
    # An outage may end just as the spare starts, so a storage or network error proves nothing against the node.
    away = bad in before.suspects or (record is not None and record.cause in known_errors.TRANSIENT)
    entry = LostHost(event.t, before.failure.what if before.failure else "", away, record)
    return replace(state, lost={**state.lost, bad: entry})
