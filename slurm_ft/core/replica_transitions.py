"""The state machine of one replica.

    replica = TRANSITIONS[replica.state][event.kind](replica, event)

An event that is not listed for the replica's state is stale and changes nothing. So only the first report of an
attempt is a failure, and later ones are evidence for root_cause.py. A handler sees only its replica; transitions.py
applies the consequences for the run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from slurm_ft.core import known_errors
from slurm_ft.core.events import Event, Kind, get_reason, occurred_at
from slurm_ft.core.reasons import Reason
from slurm_ft.core.root_cause import died_on, failure_of
from slurm_ft.core.srun_errors import NODE_FAILURE
from slurm_ft.core.state import (
    ASSUME_PROGRESS_AFTER,
    BY_STEP,
    FREE,
    IN_PLACE,
    RANKS_RUN,
    SPARE,
    Failure,
    Replica,
    State,
)
from slurm_ft.errors import EXIT_LAUNCH

Handler = Callable[[Replica, Event], Replica]

LAUNCH_BACKOFF = 2.0
MAX_LAUNCH_BACKOFF = 30.0
"""The initial and the maximum delay, in seconds, before retrying a launch that Slurm did not respond to."""
LONGEST_COLLECTIVE_TIMEOUT = 1800.0
"""The default of gloo, and of Trainer and Lightning with any backend."""
MAX_REFUSALS = 12
"""After a Slurm outage, refused launches count as failures only from this many consecutive tries on."""


def _without(hosts: Iterable[str], host: object) -> tuple[str, ...]:
    return tuple(other for other in hosts if other != host)


def _distinct(*hosts: str) -> tuple[str, ...]:
    return tuple(dict.fromkeys(hosts))


# --- Starting --------------------------------------------------------------------------------------------------------


def _with_restart(replica: Replica, event: Event, level: str) -> Replica:
    """Counts the event as a restart of this level, unless the event says that it is free."""
    if event.data.get("free"):
        level = FREE
    return replace(replica, restarts=(*replica.restarts, (event.t, level)))


def _step_launched(replica: Replica, event: Event) -> Replica:
    if replica.failure and not _took_spare_since(replica, replica.failure):  # otherwise the spare was the restart
        replica = _with_restart(replica, event, BY_STEP)
    return replica.to(
        State.LAUNCHING,
        event.t,
        step=int(event.data["step"]),
        step_name=str(event.data.get("name", "")),
        pid=event.data.get("pid"),
        agents={},
        addresses={},
        phases={},
        unreachable={},
    )


def _took_spare_since(replica: Replica, failure: Failure) -> bool:
    if not replica.restarts:
        return False
    restarted_at, level = replica.restarts[-1]
    return level == SPARE and restarted_at > failure.t


def _agent_joined(replica: Replica, event: Event) -> Replica:
    index = int(event.data["index"])
    host = replica.hosts[index] if index in range(len(replica.hosts)) else None
    replica = replace(
        replica,
        suspects=_without(replica.suspects, host),
        untested=_without(replica.untested, host),
        agents={**replica.agents, index: int(event.data["port"])},
        addresses={**replica.addresses, index: str(event.data.get("address", ""))},
        has_gpus=replica.has_gpus or bool(event.data.get("gpus")),
        has_health_check=bool(event.data.get("health_check")),
        unanswered=0,
        launch_at=0.0,
    )
    return replica.to(State.READY, event.t) if replica.complete else replica


def _ranks_started(replica: Replica, event: Event) -> Replica:
    if event.data.get("rung") == IN_PLACE:  # any other restart was counted when its job step was launched
        replica = _with_restart(replica, event, IN_PLACE)
    if replica.rank_counts:  # undo the last attempt's launcher
        replica = replace(replica, ranks_per_host=replica.rank_counts[0], rank_counts=())
    return replica.to(
        State.RUNNING,
        event.t,
        attempt=int(event.data["attempt"]),
        done_ranks=frozenset(),
        serving_ranks=frozenset(),
        committed=None,
        healed_steps=0,
        has_left=False,
        has_saved_weights=False,
        has_left_loop=False,
        repeated_steps=0,
        earlier_error=replica.script_error,
        loaded=None,
        awaits_keepers=False,
        paused_step=None,
        phases={},
    )


def is_behind(replica: Replica, attempt: int) -> bool:
    """Returns whether the recorded state must catch up with agents that are already at `attempt`."""
    return attempt > replica.attempt and replica.state in RANKS_RUN | {State.READY, State.BROKEN, State.CLEARING}


def ranks_taken_over(replica: Replica, event: Event) -> Replica:
    """Adopts an attempt that the previous controller started but crashed before logging.

    The agents then resend their messages. The field `meet` is the rendezvous address.
    """
    if not is_behind(replica, int(event.data["attempt"])):
        return replica
    address, port = event.data["meet"]
    started = _ranks_started(replica, event)
    return replace(started, agents={**replica.agents, 0: int(port)}, addresses={**replica.addresses, 0: str(address)})


def _launcher(replica: Replica, event: Event) -> Replica:
    """Takes the number of ranks per node from the first node that reports each launcher."""
    counts = replica.rank_counts or (replica.ranks_per_host,)
    if event.data.get("stage") != len(counts):
        return replica
    count = int(event.data["ranks_per_host"])
    return replace(replica, ranks_per_host=count, rank_counts=(*counts, count))


# --- Running ---------------------------------------------------------------------------------------------------------


def _progressed(replica: Replica, event: Event) -> Replica:
    return replica.to(State.TRAINING, event.t, streak=0, ever_joined=True, progressed=event.t, step_to_skip=None)


def _rank_done(replica: Replica, event: Event) -> Replica:
    rank = int(event.data["rank"])
    serving = replica.serving_ranks - {rank}
    if event.data.get("serves"):
        serving |= {rank}
    replica = replace(replica, done_ranks=replica.done_ranks | {rank}, serving_ranks=serving)
    if len(replica.done_ranks) == replica.ranks:
        return replica.to(State.FINISHED, event.t)
    return replica


def stopped_serving(replica: Replica, event: Event) -> Replica:
    """Records that one rank of a mesh's finished replica, or all of them, no longer serve calls.

    The replica is not restarted, because its workers would lack the trained model.
    """
    if event.kind is Kind.RANK_DONE:
        return _rank_done(replica, event)
    return replace(replica, serving_ranks=frozenset())


def _unreachable(replica: Replica, event: Event) -> Replica:
    unreachable = {str(event.data.get("host", "")): occurred_at(event), **replica.unreachable}  # the first time stays
    return replace(replica, unreachable=unreachable, survivors_armed=bool(event.data.get("survivors_armed")))


def _reconnected(replica: Replica, event: Event) -> Replica:
    unreachable = {host: t for host, t in replica.unreachable.items() if host != event.data.get("host")}
    return replace(replica, unreachable=unreachable)


# --- Failing ---------------------------------------------------------------------------------------------------------


def ran_long(replica: Replica, event: Event) -> bool:
    """Returns whether the ranks had run for long enough to count as progress, even if they reported none.

    That takes ten minutes. If a collective between nodes has then failed, the ranks may have waited in it for its whole
    timeout, so it takes 40 minutes.
    """
    if replica.state not in RANKS_RUN:
        return False
    seconds = event.t - replica.since
    if _may_have_been_stuck(replica, event):
        seconds -= LONGEST_COLLECTIVE_TIMEOUT
    return seconds > ASSUME_PROGRESS_AFTER


def _may_have_been_stuck(replica: Replica, event: Event) -> bool:
    """Returns whether the ranks may never have reached each other, and have run until a collective timed out."""
    if replica.state is not State.RUNNING or len(replica.hosts) <= 1:
        return False
    return known_errors.is_of_collective(event.data) and not known_errors.follows_peer_exit(event.data)


def _with_failure(replica: Replica, failure: Failure) -> Replica:
    return replace(
        replica,
        failure=replace(failure, number=replica.failures + 1),
        failures=replica.failures + 1,
        streak=replica.streak if failure.requested else replica.streak + 1,
        suspects=_suspects_of_launch(replica) if failure.launch else (),
        agents={},
        phases={},
    )


def _suspects_of_launch(replica: Replica) -> tuple[str, ...]:
    """Returns the nodes that may have made the launch fail."""
    if replica.pid is None:  # the launcher has failed, not a node
        return replica.suspects
    silent = tuple(host for index, host in enumerate(replica.hosts) if index not in replica.agents)
    all_are_silent = len(silent) == len(replica.hosts)
    if all_are_silent and len(silent) > 1:
        return replica.suspects or replica.untested  # one bad node keeps the whole job step from starting
    return silent


def _fail(replica: Replica, event: Event, then: State) -> Replica:
    """Records the event as the attempt's failure, and moves the replica to the state `then`."""
    failure = failure_of(event, launch=replica.state is State.LAUNCHING)
    failed = _with_failure(replica, failure).to(then, event.t)
    trained_silently = replica.state is State.RUNNING and ran_long(replica, event) and not event.data.get("hung")
    if trained_silently:
        return replace(failed, ever_joined=True, progressed=replica.since + ASSUME_PROGRESS_AFTER, streak=1)
    return failed


def _rank_failed(replica: Replica, event: Event) -> Replica:
    if event.data.get("link"):  # a restart on that node would not help
        return replace(_fail(replica, event, State.LOST), suspects=(str(event.data["host"]),))
    return _fail(replica, event, State.BROKEN)


def _memory_short(replica: Replica, event: Event) -> Replica:
    return replace(replica, awaits_keepers=True)


def _agent_lost(replica: Replica, event: Event) -> Replica:
    """Marks the node of an agent without heartbeats as suspect.

    An agent that has `exited` counts like the exit of its job step, which is only delayed for a just-in-time
    checkpoint.
    """
    if replica.state in (State.BROKEN, State.CLEARING):  # it has failed already
        lost = replica.to(State.LOST, event.t)
    else:
        lost = _fail(replica, event, State.LOST)
    suspects = lost.suspects
    deaths = lost.deaths
    if "host" in event.data:
        host = str(event.data["host"])
        if not event.data.get("exited"):
            suspects += (host,)
        elif not event.data.get("evicted"):
            deaths += ((event.t, host),)
    return replace(lost, suspects=_distinct(*suspects, *replica.unreachable), deaths=deaths)


def _one_more_lost(replica: Replica, event: Event) -> Replica:
    """Marks another node as suspect while the job step is already being stopped."""
    host = str(event.data.get("host", ""))
    if not host or host in replica.suspects:
        return replica
    is_last_step = replica.state is State.ENDING and replica.then is not State.PENDING
    if is_last_step:
        return replica
    return replace(replica, suspects=(*replica.suspects, host))


def _host_unhealthy(replica: Replica, event: Event) -> Replica:
    """Gives up the job step because a node failed its health check before the ranks started."""
    host = str(event.data.get("host", replica.hosts[0]))
    if replica.state is State.LAUNCHING:  # otherwise the failure that led to this check stays the root cause
        failure = failure_of(event, launch=True)
        failure = replace(failure, what=f"{host} failed its health check: {failure.what}", unhealthy=True)
        replica = _with_failure(replica, failure)
    return replica.to(State.LOST, event.t, suspects=(host,))


def _launch_failed(replica: Replica, event: Event) -> Replica:
    """Handles a job step that exited before its agents connected."""
    # Right after a restart, slurmctld does not know all job steps yet and refuses some launches.
    slurm_is_recovering = 0 < replica.unanswered < MAX_REFUSALS and event.data.get("code") == EXIT_LAUNCH
    if event.data.get("unanswered") or slurm_is_recovering:
        return _retry_launch(replica, event)
    return _step_gone(replica, event)


def _retry_launch(replica: Replica, event: Event) -> Replica:
    """Retries a launch that Slurm did not respond to, with exponential backoff. That costs no restart budget."""
    restarts = replica.restarts
    counted_for_this_launch = ((replica.since, BY_STEP), (replica.since, FREE))
    if restarts and restarts[-1] in counted_for_this_launch:
        restarts = restarts[:-1]
    backoff = min(LAUNCH_BACKOFF * 2.0 ** min(replica.unanswered, 10), MAX_LAUNCH_BACKOFF)
    return replica.to(
        State.PENDING,
        event.t,
        restarts=restarts,
        unanswered=replica.unanswered + 1,
        launch_at=event.t + backoff,
        pid=None,
        agents={},
    )


def _step_gone(replica: Replica, event: Event) -> Replica:
    """Handles an unexpected exit of the job step. The nodes that srun reports as failed become suspects."""
    failed = _fail(replica, event, State.PENDING)
    failed = _step_gone_after_failure(failed, event)
    named = NODE_FAILURE.findall(str(event.data.get("what", "")))
    down = (host for host in replica.hosts if host in named or host in replica.unreachable)
    return replace(failed, suspects=_distinct(*failed.suspects, *down))


def _step_gone_after_failure(replica: Replica, event: Event) -> Replica:
    deaths = replica.deaths
    if host := died_on(event):
        deaths += ((event.t, host),)
    return replica.to(State.PENDING, event.t, pid=None, agents={}, deaths=deaths)


# --- Recovering and ending -------------------------------------------------------------------------------------------


def _clearing(replica: Replica, event: Event) -> Replica:
    return replica.to(State.CLEARING, event.t, agents={})


def _agent_cleared(replica: Replica, event: Event) -> Replica:
    replica = replace(replica, agents={**replica.agents, int(event.data["index"]): int(event.data["port"])})
    return replica.to(State.READY, event.t) if replica.complete else replica


def _cleared_already(replica: Replica, event: Event) -> Replica:
    """Handles the response to a clear command that the previous controller sent but did not log."""
    return _agent_cleared(_clearing(replica, event), event)


def _step_ending(replica: Replica, event: Event) -> Replica:
    then = State(event.data["then"])
    why = str(event.data.get("why", ""))
    reason = get_reason(event.data)
    if reason in (Reason.MOVE, Reason.ROLLBACK):  # without a failure, the next launch is no restart
        replica = replace(replica, failure=None, outage=None, phases={})
    elif reason is Reason.LEAVE:
        has_failed = replica.state in (State.BROKEN, State.CLEARING, State.LOST)
        replica = replace(replica, failure=replica.failure if has_failed else None, outage=None, phases={})
        replica = replace(replica, has_left=False, has_left_loop=False)  # its script has only answered a SIGTERM
    elif replica.state in RANKS_RUN and then is State.PENDING:  # earlier releases replaced a straggler this way
        replica = _with_failure(replica, Failure(t=event.t, what=why, attempt=replica.attempt, category="slow host"))
    elif replica.state is State.LAUNCHING and then is State.PENDING:  # the launch timed out
        replica = _with_failure(replica, Failure(t=event.t, what=why, launch=True, category="no start"))
    has_job_step = replica.pid is not None  # otherwise no STEP_EXITED will follow
    next_state = State.ENDING if has_job_step else then
    return replica.to(next_state, event.t, then=then, why=why, reason_code=reason)


def _step_ended(replica: Replica, event: Event) -> Replica:
    then = State.DONE if replica.state is State.FINISHED else replica.then
    return replica.to(then, event.t, pid=None, agents={})


def _delayed(replica: Replica, event: Event) -> Replica:
    return replace(replica, due=float(event.data.get("until", 0.0)))


def _parked(replica: Replica, event: Event) -> Replica:
    return replica.to(State.PARKED, event.t, why=str(event.data.get("why", "")))


def _stranded(replica: Replica, event: Event) -> Replica:
    return replace(replica, is_stranded=True)


def _host_replaced(replica: Replica, event: Event) -> Replica:
    """Swaps in a spare node and resets the failure streak."""
    bad = event.data["bad"]
    spare = str(event.data["spare"])
    restarts = replica.restarts
    if not event.data.get("planned"):  # a planned move is no restart
        restarts += ((event.t, SPARE),)
    untested = _without(replica.untested, bad)
    if "lender" not in event.data:  # if the launch fails, a borrowed node is no more suspect than the replica's own
        untested += (spare,)
    trials = replica.trials
    if event.data.get("trial"):
        trials = {**trials, spare: event.t}
    return replace(
        replica,
        hosts=tuple(spare if host == bad else host for host in replica.hosts),
        suspects=_without(replica.suspects, bad),
        streak=0,
        restarts=restarts,
        unreachable={host: t for host, t in replica.unreachable.items() if host != bad},
        untested=untested,
        trials=trials,
    )


def _missing_host_replaced(replica: Replica, event: Event) -> Replica:
    """Swaps in a spare node for a parked replica, which is launched again if no other node is missing."""
    replica = _host_replaced(replica, event)
    if replica.suspects:
        return replica
    return replica.to(State.PENDING, event.t, why="", is_stranded=False)


# --- The table -------------------------------------------------------------------------------------------------------

_END: dict[Kind, Handler] = {Kind.STEP_ENDING: _step_ending}
_WITH_A_STEP: dict[Kind, Handler] = {Kind.AGENT_LOST: _agent_lost, Kind.STEP_EXITED: _step_gone, **_END}
_AFTER_FAILURE: dict[Kind, Handler] = {
    **_WITH_A_STEP,
    Kind.STEP_EXITED: _step_gone_after_failure,
    Kind.MEMORY_SHORT: _memory_short,
}
_RANKS_RUN: dict[Kind, Handler] = {
    Kind.MEMORY_SHORT: _memory_short,  # it precedes the failure
    Kind.RANK_FAILED: _rank_failed,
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
    State.PARKED: {Kind.HOST_REPLACED: _missing_host_replaced, Kind.STRANDED: _stranded, **_END},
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

_MESH_RESTART: dict[Kind, Handler] = {
    Kind.STEP_LAUNCHED: _step_launched,
    Kind.HOST_REPLACED: _host_replaced,
    Kind.RANKS_STARTED: _ranks_started,
}
MESH_TRANSITIONS = {state: handlers | _MESH_RESTART for state, handlers in TRANSITIONS.items()} | {
    State.LAUNCHING: TRANSITIONS[State.LAUNCHING] | {Kind.RANK_FAILED: _rank_failed} | _MESH_RESTART,
    State.FINISHED: _RANKS_RUN | _MESH_RESTART,
    State.FAILED: _RANKS_RUN | _MESH_RESTART,
}
"""A mesh may restart a part of a replica at any time. Its processes outlive a training, and each other."""

_ATTEMPT_EVENTS = frozenset(
    {
        Kind.PROGRESSED,
        Kind.RANK_FAILED,
        Kind.HANG_LOCATED,
        Kind.HANG_EXPLAINED,
        Kind.RANK_DONE,
        Kind.AGENT_CLEARED,
        Kind.COMMIT,
        Kind.PHASE,
        Kind.LAUNCHER,
        Kind.MEMORY_SHORT,
        Kind.MEMORY_RELEASED,
        Kind.WEIGHTS_SAVED,
        Kind.LOOP,
    }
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


def is_stale(replica: Replica, event: Event) -> bool:
    """Returns whether the event belongs to an attempt or job step other than the current one."""
    if event.kind in _ATTEMPT_EVENTS:
        return bool(event.data.get("attempt", replica.attempt) != replica.attempt)
    if event.kind in _JOB_STEP_EVENTS:
        return bool(event.data.get("step", replica.step) != replica.step)
    return False
