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
from slurm_ft.core.state import ASSUME_PROGRESS_AFTER, FINAL, RANKS_RUN, Replica, RunState, State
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
            data["why"] = "; ".join(move.hosts.values())
        if self.obstacle:
            data |= {**self.obstacle._asdict(), "retry": self.retry, "failed": self.failed}
        return data


Action = StartMove | StopRanks | SwapNode | EndMove


def unwanted(state: RunState, policy: Policy) -> dict[str, str]:
    """Maps each node that should run no ranks to the reason, the user's requests first."""
    hosts = {host: f"{host} is replaced at the user's request" for host in state.moves.requested}
    for host, why in state.moves.drained.items():
        hosts.setdefault(host, f"Slurm drains {host}" + (f" ({why})" if why else ""))
    for host, straggler in state.slow.items():
        if policy.replace_slow and straggler.until is None:
            hosts.setdefault(host, straggler.what)
    return hosts


def _free_spares(state: RunState) -> list[str]:
    """Returns the good spare nodes that no recovery is about to take."""
    needed = sum(
        len({*replica.suspects, *replica.unreachable}) for replica in state.replicas if replica.state not in FINAL
    )
    unfit = {*state.unhealthy, *state.faulty, *state.bad_links}
    return [host for host in state.spares if host not in unfit][needed:]


def lack_of_spares(state: RunState, hosts: Collection[str]) -> MoveObstacle | None:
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
    return tuple(host for host in hosts if host not in state.removed and host not in state.unhealthy)


def _vacated_by_failed_move(state: RunState) -> list[str]:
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
    requested = state.moves.requested
    if not hosts and move is None:
        return None, {}
    ending = stopping or state.training_is_finished
    if move and (action := _advance(now, move, state, policy, ending)):
        return action, {}
    owners = {host: replica for replica in state.replicas for host in replica.hosts}
    waiting = [host for host in hosts if move is None or host not in move.hosts]
    if gone := tuple(host for host in waiting if host in requested and host not in owners):
        return EndMove(gone), {}  # a recovery has replaced them
    reasons = {}
    for number in dict.fromkeys(owners[host].id for host in waiting if host in owners):
        replica = state.replicas[number]
        own = {host: hosts[host] for host in waiting if host in replica.hosts}
        is_too_late = ending or replica.state in FINAL or _is_exiting(replica)
        choice = ENDING if is_too_late else _plan(now, replica, own, state)
        if isinstance(choice, StartMove):
            return choice, {}
        if isinstance(choice, MoveObstacle):
            if refused := tuple(host for host in own if host in requested):
                return EndMove(refused, obstacle=choice), {}
            choice = f"training continues there: {choice.error}"
        reasons[replica.id] = f"{'; '.join(own.values())}; {choice}"
    if move and not move.stopped:
        reasons[move.replica] = f"{'; '.join(move.hosts.values())}; waiting for its ranks to pause"
    if ending:
        return None, {}
    return None, {number: why for number, why in reasons.items() if number in state.running}


def _plan(now: float, replica: Replica, hosts: Mapping[str, str], state: RunState) -> StartMove | MoveObstacle | str:
    """Returns a move off these nodes, the reason why there can be none, or what it waits for."""
    moves = state.moves
    due = [host for host in hosts if host not in moves.failed or now >= moves.failed[host].retry_at]
    if not due:
        return MoveObstacle(moves.failed[next(iter(hosts))].error)
    if moves.current:
        return f"its move waits for that of replica {moves.current.replica}"
    if replica.state not in RANKS_RUN | {State.PARKED} or replica.unreachable:
        return "its move waits until it has recovered"
    # A user's request is granted in full or not at all. Other nodes are vacated as far as the spares go.
    required = [host for host in due if host in moves.requested] or due[:1]
    if obstacle := lack_of_spares(state, required):
        return obstacle
    method = _choose_method(now, replica, due, state)
    if not isinstance(method, Method):
        return method
    vacated = due[: len(_free_spares(state))]
    return StartMove(replica.id, {host: hosts[host] for host in vacated}, method)


def _choose_method(now: float, replica: Replica, due: list[str], state: RunState) -> Method | MoveObstacle | str:
    """Returns how to keep the training state during a move off the nodes `due`, or else like `_plan`."""
    moves = state.moves
    probed_attempt, supported = moves.methods.get(replica.id, (-1, ()))
    forced = any(moves.requested.get(host) for host in due)
    trains = _trains(now, replica, state)
    may_start = trains or (forced and replica.state is State.RUNNING)
    if probed_attempt != replica.attempt or not may_start:
        return "its move waits until it is training"
    if state.save or state.is_writing(replica):
        return "its move waits for a checkpoint"
    if Method.PEERS in supported and _peer_is_recovering(replica, state):
        return "its move waits until the other replicas are training"

    has_donors = bool(_donors(replica, state))
    usable = [method for method in Method if method in supported and (method is not Method.PEERS or has_donors)]
    has_tried_lossless = forced and due[0] in moves.failed
    if usable and trains and not has_tried_lossless:
        return usable[0]
    if replica.state is State.TRAINING and now - replica.since < REGISTER_HEARTBEATS * _heartbeat(state):
        return "its move waits until it can save"
    # Ranks with an older slurm-ft cannot pause, but a straggler costs its peers more than one sync step.
    is_straggler = due[0] not in moves.requested and due[0] not in moves.drained
    can_heal = state.uses_torchft and has_donors and not _peer_is_recovering(replica, state)
    return Method.RESTART if forced or (is_straggler and can_heal) else CANNOT_SAVE


def _heartbeat(state: RunState) -> float:
    return heartbeat_interval(len(state.replicas) * len(state.replicas[0].hosts))


def _trains(now: float, replica: Replica, state: RunState) -> bool:
    unreported = (
        replica.state is State.RUNNING and not state.uses_torchft and now - replica.since > ASSUME_PROGRESS_AFTER
    )
    return replica.state is State.TRAINING or unreported


def _is_exiting(replica: Replica) -> bool:
    return bool(replica.done_ranks) and replica.state in RANKS_RUN | {State.FINISHED}


def _donors(replica: Replica, state: RunState) -> list[Replica]:
    return [peer for peer in state.replicas if peer.id != replica.id and peer.is_donor]


def _peer_is_recovering(replica: Replica, state: RunState) -> bool:
    """Such a peer may be fetching its state from this replica."""
    active = sum(peer.id != replica.id and peer.state not in FINAL | {State.PARKED} for peer in state.replicas)
    return active > len(_donors(replica, state))


def _advance(now: float, move: Move, state: RunState, policy: Policy, ending: bool) -> Action | None:
    """Calls the move off, or stops the ranks once their state is secured. Returns None while it waits for that."""
    replica = state.replicas[move.replica]
    end = EndMove(tuple(move.hosts), move)
    if move.stopped:
        return _relaunch(now, move, state, ending)
    if ending or _is_exiting(replica):
        return replace(end, obstacle=ENDING)
    if replica.attempt != move.attempt or replica.state not in RANKS_RUN or replica.unreachable:
        return _retry_once(end, state, f"replica {replica.id} failed during the move")
    if move.error:
        forced = any(map(state.moves.requested.get, move.hosts))
        return replace(end, obstacle=MoveObstacle(move.error, TRY_AGAIN), retry=forced, failed=True)
    if obstacle := lack_of_spares(state, move.hosts):
        return replace(end, obstacle=obstacle, retry=True)
    if unwanted(state, policy).keys().isdisjoint(move.hosts):
        return replace(end, obstacle=MoveObstacle("it is no longer necessary"))
    stop = StopRanks(replica.id, "; ".join(move.hosts.values()))
    if move.method is Method.PEERS:
        return _leave_peers(now, move, state, stop, end)
    if move.paused_at is not None or move.method in (Method.JIT, Method.RESTART):
        return stop
    if move.saved_at is not None and now - move.saved_at > PUBLISH_TIMEOUT:
        return replace(end, obstacle=MoveObstacle("saved.json cannot be written", TRY_AGAIN), failed=True)
    if move.method is Method.SNAPSHOT and now - move.began > policy.save_timeout:
        return replace(end, obstacle=MoveObstacle("the ranks took no snapshot in time", TRY_AGAIN), failed=True)
    if move.method is Method.CHECKPOINT and move.saved_at is None and state.save is None:
        return replace(
            end, obstacle=MoveObstacle("the controller restarted before it requested a checkpoint"), retry=True
        )
    return None


def _retry_once(end: EndMove, state: RunState, error: str) -> EndMove:
    """The move itself may be the cause, as with a checkpoint that runs out of memory."""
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
    if now - move.paused_at < COMMIT_HEARTBEATS * _heartbeat(state):
        return None
    return stop if any(committed) else _retry_once(end, state, f"no other replica committed sync step {move.step}")


def _relaunch(now: float, move: Move, state: RunState, ending: bool) -> Action | None:
    """Swaps the nodes once the old job step has exited, and ends the move when the replica trains again."""
    replica = state.replicas[move.replica]
    end = EndMove(tuple(move.hosts), move)
    remaining = [host for host in move.hosts if host in replica.hosts]
    if replica.state is State.PENDING and replica.failure is None and not ending:
        if replica.suspects and state.spares:
            return SwapNode(replica.id, replica.suspects[0], state.good_spare or state.spares[0], planned=False)
        free = [host for host in _free_spares(state) if host not in move.hosts]
        return SwapNode(replica.id, remaining[0], free[0]) if remaining and free else None
    if replica.state in (State.FAILED, State.PARKED, State.STOPPED):
        return replace(end, obstacle=ENDING if replica.state is State.STOPPED else MoveObstacle(replica.why))
    has_nothing_to_restore = replica.state is State.RUNNING and move.method is Method.RESTART
    has_arrived = has_nothing_to_restore or _trains(now, replica, state) or replica.state is State.DONE
    if not has_arrived:
        return None
    if remaining:
        error = f"a spare node failed or was needed for a recovery, so the ranks restarted on {', '.join(remaining)}"
        return replace(end, obstacle=MoveObstacle(error), failed=True)
    if move.error:
        error = f"the ranks have moved, but their just-in-time checkpoint failed: {move.error}"
        return replace(end, obstacle=MoveObstacle(error, "`slurm-ft logs` shows the step from which they resumed"))
    return end
