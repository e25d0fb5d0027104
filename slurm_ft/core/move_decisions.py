"""Decides the next action of a planned move (move_state.py), as a pure function.

One replica moves at a time, off all its unwanted nodes at once. Until its ranks are stopped, a move can be called off
without loss. Recoveries have the first claim on spare nodes.

The state moves by the first method that applies:

- A torchft replica with a training peer finishes a sync step, and heals from its peers afterward. The peers keep
  training, unless `min_replicas` makes them wait.
- A program that saves on request writes a checkpoint. `--save-signal` cannot confirm a checkpoint, and does not count.
- `keep` under DDP writes a just-in-time checkpoint. If that fails, the ranks are already stopping, so they move and
  resume from the last checkpoint.
- `keep` with snapshots that are copied to another node takes a snapshot, and waits for its copy.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from slurm_ft.core.move_state import Method, Move
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import ACTIVE, ASSUME_PROGRESS_AFTER, FINAL, RANKS_RUN, Replica, RunState, State
from slurm_ft.core.timeouts import heartbeat_interval

REGISTER_HEARTBEATS = 5
"""Heartbeats after its first progress within which a program is expected to announce that it can save."""
COMMIT_HEARTBEATS = 15
"""Heartbeats for which a paused replica waits until its peers have reported the same commit."""
PUBLISH_TIMEOUT = 120.0
"""Seconds for which paused ranks wait until their checkpoint is listed in `saved.json`."""


class MoveObstacle(NamedTuple):
    """Why a replica cannot move, and what the user can do about it."""

    error: str
    hint: str = "see `slurm-ft status`"


class Wait(NamedTuple):
    """Says that a replica cannot move yet. `what` completes "its move waits"."""

    what: str


ENDING = MoveObstacle("the training is ending")
CANNOT_SAVE = MoveObstacle(
    "the program cannot save its state on request",
    "use slurm_ft.train.on_save (see `slurm-ft docs restarts moving-off-a-node`), "
    "or add --force to restart from the last checkpoint",
)
TRY_AGAIN = "training continues on the same nodes; see `slurm-ft logs`, then try again"


@dataclass(frozen=True)
class StartMove:
    """Ask the replica's ranks to secure their state and pause. `hosts` maps the nodes to vacate to the reasons."""

    replica: int
    hosts: Mapping[str, str]
    method: Method


@dataclass(frozen=True)
class StopRanks:
    """End the job step of the moving replica."""

    replica: int
    why: str


@dataclass(frozen=True)
class SwapNode:
    """Replace a node of the moving replica. It is not `planned` if the node has failed during the move."""

    replica: int
    host: str
    spare: str
    planned: bool = True


@dataclass(frozen=True)
class EndMove:
    """End `move`, or answer a request that needs none or cannot have one. With `retry`, the request stays open.
    `failed` delays the next automatic move off these nodes."""

    hosts: tuple[str, ...]
    move: Move | None = None
    obstacle: MoveObstacle | None = None
    retry: bool = False
    failed: bool = False

    @property
    def data(self) -> dict[str, Any]:
        """The data of the MOVE_ENDED event."""
        data: dict[str, Any] = {"hosts": list(self.hosts)}
        if move := self.move:
            data |= {"id": move.id, "method": move.method, "step": move.step, "spares": list(move.spares.values())}
            data["why"] = _why(move.hosts)
        if self.obstacle:
            data |= {**self.obstacle._asdict(), "retry": self.retry, "failed": self.failed}
        return data


Action = StartMove | StopRanks | SwapNode | EndMove


def unwanted(state: RunState, policy: Policy) -> dict[str, str]:
    """Maps each node that should run no ranks to the reason, the user's requests first."""
    hosts = {host: f"{host} is replaced at the user's request" for host in state.moves.requested}
    for host, why in state.moves.drained.items():
        detail = f" ({why})" if why else ""
        hosts.setdefault(host, f"Slurm drains {host}{detail}")
    for host, straggler in state.slow.items():
        if policy.replace_slow and straggler.until is None:
            hosts.setdefault(host, straggler.what)
    return hosts


def _free_spares(state: RunState) -> list[str]:
    """Returns the good spare nodes that no recovery is about to take."""
    incomplete = [replica for replica in state.replicas if replica.missing and replica.state not in FINAL]
    rivals = [replica for replica in incomplete if any(state.may_take(replica, host) for host in state.spares)]
    needed = sum(len(replica.missing) for replica in rivals)
    unfit = {*state.unhealthy, *state.faulty, *state.bad_links}
    return [host for host in state.spares if host not in unfit][needed:]


def lack_of_spares(state: RunState, hosts: Collection[str]) -> MoveObstacle | None:
    """Returns the obstacle to replacing these nodes, or None if enough spares are free."""
    free = len(_free_spares(state))
    if free >= len(hosts):
        return None
    if free:
        return MoveObstacle(f"{len(hosts)} spare nodes are needed, and the run has {free}", "name fewer nodes")
    return MoveObstacle(
        "the run has no usable spare node",
        "`slurm-ft stop` it, and submit it again with the same --run-dir, with --spares or without that node",
    )


def last_resort_spares(state: RunState) -> tuple[str, ...]:
    """Returns the nodes that a recovery may take if no spare is left.

    A replica that does not start on its new nodes may return to the old ones. And a drain of the whole job, as before
    maintenance, says nothing against its spare nodes.
    """
    moves = state.moves
    in_use = (host for replica in state.replicas for host in replica.hosts)
    if moves.withheld and all(host in moves.drained for host in in_use):
        hosts = list(moves.withheld)
    else:
        hosts = _vacated_by_failed_move(state)
    return tuple(host for host in hosts if host not in state.removed and state.is_fit_spare(host))


def _vacated_by_failed_move(state: RunState) -> list[str]:
    """Returns the old nodes of a replica that has moved and then failed."""
    move = state.moves.current
    if move is None:
        return []
    replica = state.replicas[move.replica]
    if not replica.failure or replica.state in RANKS_RUN:
        return []
    set_aside = {*state.lost, *state.moves.withheld}
    return [host for host, spare in move.spares.items() if host in set_aside and spare in replica.hosts]


def decide(now: float, state: RunState, policy: Policy, stopping: bool) -> tuple[Action | None, dict[int, str]]:
    """Returns the next action, if any, and status messages for the running replicas that should move."""
    hosts = unwanted(state, policy)
    move = state.moves.current
    if not hosts and move is None:
        return None, {}
    ending = stopping or state.training_is_finished
    if move is not None:
        if action := _advance(now, move, state.with_spares_for(state.replicas[move.replica]), policy, ending):
            return action, {}
        hosts = {host: why for host, why in hosts.items() if host not in move.hosts}

    action, reasons = _start_next(now, hosts, state, ending)
    if action is not None or ending:
        return action, {}
    if move is not None and not move.stopped:
        reasons[move.replica] = f"{_why(move.hosts)}; waiting for its ranks to pause"
    running = state.running
    return None, {number: why for number, why in reasons.items() if number in running}


def _why(hosts: Mapping[str, str]) -> str:
    """Joins the reasons for vacating these nodes."""
    return "; ".join(hosts.values())


def _start_next(
    now: float, hosts: Mapping[str, str], state: RunState, ending: bool
) -> tuple[StartMove | EndMove | None, dict[int, str]]:
    """Starts a move off some of these nodes, or answers a request. Otherwise, it says why each replica stays."""
    requested = state.moves.requested
    owners = {host: replica.id for replica in state.replicas for host in replica.hosts}
    gone = tuple(host for host in hosts if host in requested and host not in owners)
    if gone:
        return EndMove(gone), {}  # a recovery has replaced them

    affected = dict.fromkeys(owners[host] for host in hosts if host in owners)  # in the order of `hosts`
    reasons = {}
    for number in affected:
        replica = state.replicas[number]
        own = {host: why for host, why in hosts.items() if host in replica.hosts}
        is_too_late = ending or replica.state in FINAL or _is_exiting(replica)
        plan = ENDING if is_too_late else _plan(now, replica, own, state.with_spares_for(replica))
        if isinstance(plan, StartMove):
            return plan, {}
        if isinstance(plan, Wait):
            reasons[number] = f"{_why(own)}; its move waits {plan.what}"
            continue
        refused = tuple(host for host in own if host in requested)
        if refused:  # the user waits for an answer, whereas an automatic move stays open
            return EndMove(refused, obstacle=plan), {}
        reasons[number] = f"{_why(own)}; training continues there: {plan.error}"
    return None, reasons


def _plan(now: float, replica: Replica, hosts: Mapping[str, str], state: RunState) -> StartMove | MoveObstacle | Wait:
    """Returns a move off these nodes, the reason why there can be none, or what it waits for."""
    moves = state.moves
    due = [host for host in hosts if host not in moves.failed or now >= moves.failed[host].retry_at]
    if not due:
        first = next(iter(hosts))
        return MoveObstacle(moves.failed[first].error)
    if state.departure_of(replica):
        return Wait("for its job to leave")
    if moves.current:
        return Wait(f"for that of replica {moves.current.replica}")
    if replica.state not in RANKS_RUN | {State.PARKED} or replica.unreachable:
        return Wait("until it has recovered")
    # A user's request is granted in full or not at all. Other nodes are vacated as far as the spares go.
    requested = [host for host in due if host in moves.requested]
    if obstacle := lack_of_spares(state, requested or due[:1]):
        return obstacle
    method = _choose_method(now, replica, due, state)
    if not isinstance(method, Method):
        return method
    vacated = due[: len(_free_spares(state))]
    return StartMove(replica.id, {host: hosts[host] for host in vacated}, method)


def _choose_method(now: float, replica: Replica, due: list[str], state: RunState) -> Method | MoveObstacle | Wait:
    """Returns how to keep the training state during a move off the nodes `due`, or else like `_plan`."""
    moves = state.moves
    probed_attempt, supported = moves.methods.get(replica.id, (-1, ()))
    forced = any(moves.requested.get(host) for host in due)
    trains = _trains(now, replica, state)
    is_forced_early = forced and replica.state is State.RUNNING
    may_start = trains or is_forced_early
    if probed_attempt != replica.attempt or not may_start:
        return Wait("until it is training")
    if state.save or state.is_writing(replica):
        return Wait("for a checkpoint")
    if Method.PEERS in supported and _peer_is_recovering(replica, state):
        return Wait("until the other replicas are training")

    has_tried_lossless = forced and due[0] in moves.failed
    if trains and not has_tried_lossless:
        method = _best_method(replica, supported, state)
        if method is not None:
            return method
    may_yet_register = replica.state is State.TRAINING and now - replica.since < REGISTER_HEARTBEATS * heartbeat_of(
        state
    )
    if may_yet_register:
        return Wait("until it can save")
    if forced:
        return Method.RESTART
    # These ranks cannot pause now. A restart costs the peers one sync step, and a straggler costs them more.
    is_straggler = due[0] not in moves.requested and due[0] not in moves.drained
    if is_straggler and _can_heal(replica, state):
        return Method.RESTART
    return CANNOT_SAVE


def _best_method(replica: Replica, supported: Collection[str], state: RunState) -> Method | None:
    """Returns the first of the ranks' methods that can be used now, if any."""
    for method in Method:
        lacks_donor = method is Method.PEERS and not _donors(replica, state)
        if method in supported and not lacks_donor:
            return method
    return None


def _can_heal(replica: Replica, state: RunState) -> bool:
    if not state.uses_torchft or not _donors(replica, state):
        return False
    return not _peer_is_recovering(replica, state)


def heartbeat_of(state: RunState) -> float:
    return heartbeat_interval(len(state.replicas) * state.replicas[0].size)


def _trains(now: float, replica: Replica, state: RunState) -> bool:
    """Returns whether the replica has reported progress, or has run for so long that it is assumed to have made any."""
    if replica.state is State.RUNNING and not state.uses_torchft:
        return now - replica.since > ASSUME_PROGRESS_AFTER
    return replica.state is State.TRAINING


def _is_exiting(replica: Replica) -> bool:
    return bool(replica.done_ranks) and replica.state in RANKS_RUN | {State.FINISHED}


def _donors(replica: Replica, state: RunState) -> list[Replica]:
    peers = (peer for peer in state.replicas if peer.id != replica.id)
    return [peer for peer in peers if peer.is_donor and not state.departure_of(peer)]


def _peer_is_recovering(replica: Replica, state: RunState) -> bool:
    """Returns whether a peer is on its way back into the training. It may be fetching its state from this replica."""
    active = sum(peer.id != replica.id and peer.state in ACTIVE for peer in state.replicas)
    return active > len(_donors(replica, state))


def _advance(now: float, move: Move, state: RunState, policy: Policy, ending: bool) -> Action | None:
    """Calls the move off, or stops the ranks once their state is secured. Returns None while it waits for that."""
    replica = state.replicas[move.replica]
    end = EndMove(tuple(move.hosts), move)
    if move.stopped:
        return _relaunch(now, move, state, ending)
    if ending or _is_exiting(replica):
        return replace(end, obstacle=ENDING)
    if departure := state.departure_of(replica):
        return replace(end, obstacle=MoveObstacle(departure.why), retry=True)
    same_ranks_run = replica.attempt == move.attempt and replica.state in RANKS_RUN
    if not same_ranks_run or replica.unreachable:
        return _retry_once(end, state, f"replica {replica.id} failed during the move")
    if move.error:
        forced = any(map(state.moves.requested.get, move.hosts))
        return replace(end, obstacle=MoveObstacle(move.error, TRY_AGAIN), retry=forced, failed=True)
    if obstacle := lack_of_spares(state, move.hosts):
        return replace(end, obstacle=obstacle, retry=True)
    if unwanted(state, policy).keys().isdisjoint(move.hosts):
        return replace(end, obstacle=MoveObstacle("it is no longer necessary"))

    stop = StopRanks(replica.id, _why(move.hosts))
    if move.method is Method.PEERS:
        return _leave_peers(now, move, state, stop, end)
    if move.paused_at is not None or move.method in (Method.JIT, Method.RESTART):
        return stop
    return _give_up_waiting(now, move, state, policy)


def _give_up_waiting(now: float, move: Move, state: RunState, policy: Policy) -> EndMove | None:
    """Calls off a move whose ranks will not secure their state. Returns None if they still may."""
    end = EndMove(tuple(move.hosts), move)
    if move.saved_at is not None and now - move.saved_at > PUBLISH_TIMEOUT:
        return replace(end, obstacle=MoveObstacle("saved.json cannot be written", TRY_AGAIN), failed=True)
    if move.method is Method.SNAPSHOT and now - move.began > policy.save_timeout:
        return replace(end, obstacle=MoveObstacle("the ranks took no snapshot in time", TRY_AGAIN), failed=True)
    awaits_checkpoint = move.method is Method.CHECKPOINT and move.saved_at is None
    if awaits_checkpoint and state.save is None:
        obstacle = MoveObstacle("the controller restarted before it requested a checkpoint")
        return replace(end, obstacle=obstacle, retry=True)
    return None


def _retry_once(end: EndMove, state: RunState, error: str) -> EndMove:
    """Ends a failed move, and retries it only the first time.

    The move itself may be the cause, as with a checkpoint that runs out of memory.
    """
    first = state.moves.failed.keys().isdisjoint(end.hosts)
    return replace(end, obstacle=MoveObstacle(error, TRY_AGAIN), retry=first, failed=True)


def _leave_peers(now: float, move: Move, state: RunState, stop: StopRanks, end: EndMove) -> Action | None:
    """Stops a paused replica once its peers have its last sync step too."""
    replica = state.replicas[move.replica]
    donors = _donors(replica, state)
    if not donors or _peer_is_recovering(replica, state):
        return replace(end, obstacle=MoveObstacle("another replica has failed"), retry=True)
    if move.paused_at is None or state.is_writing(replica):
        return None
    committed = [peer.committed is not None and peer.committed >= (move.step or 0) for peer in donors]
    if all(committed):
        return stop
    if now - move.paused_at < COMMIT_HEARTBEATS * heartbeat_of(state):
        return None
    if any(committed):
        return stop
    return _retry_once(end, state, f"no other replica committed sync step {move.step}")


def _relaunch(now: float, move: Move, state: RunState, ending: bool) -> Action | None:
    """Swaps the nodes once the old job step has exited, and ends the move when the replica trains again."""
    replica = state.replicas[move.replica]
    end = EndMove(tuple(move.hosts), move)
    remaining = [host for host in move.hosts if host in replica.hosts]
    awaits_nodes = replica.state is State.PENDING and replica.failure is None
    if awaits_nodes and not ending:
        return _next_swap(replica, remaining, move, state)
    if replica.state is State.STOPPED:
        return replace(end, obstacle=ENDING)
    if replica.state in (State.FAILED, State.PARKED):
        return replace(end, obstacle=MoveObstacle(replica.why))
    if not _has_arrived(now, replica, move, state):
        return None
    if remaining:
        error = f"a spare node failed or was needed for a recovery, so the ranks restarted on {', '.join(remaining)}"
        return replace(end, obstacle=MoveObstacle(error), failed=True)
    if move.error:
        error = f"the ranks have moved, but their just-in-time checkpoint failed: {move.error}"
        return replace(end, obstacle=MoveObstacle(error, "`slurm-ft logs` shows the step from which they resumed"))
    return end


def _next_swap(replica: Replica, remaining: list[str], move: Move, state: RunState) -> SwapNode | None:
    """Replaces a node that has failed during the move, or else one of the `remaining` nodes that it vacates."""
    if replica.suspects and state.spares:
        return SwapNode(replica.id, replica.suspects[0], state.best_spare, planned=False)
    free = [host for host in _free_spares(state) if host not in move.hosts]
    if remaining and free:
        return SwapNode(replica.id, remaining[0], free[0])
    return None


def _has_arrived(now: float, replica: Replica, move: Move, state: RunState) -> bool:
    if replica.state is State.DONE:
        return True
    has_nothing_to_restore = replica.state is State.RUNNING and move.method is Method.RESTART
    return has_nothing_to_restore or _trains(now, replica, state)
