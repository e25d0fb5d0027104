"""Makes a node's ranks pause for a move or a stop, and says so in the heartbeats.

The ranks' side is train/runtime/stopping/pause.py.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from slurm_ft.core.move_state import Method
from slurm_ft.core.saves import STOP, TRAINING_HAS_ENDED
from slurm_ft.wire.protocol import Heartbeat, Packet, RankCommand


class Pauses:
    """The pauses of one attempt. `ranks` are the node's ranks, and `broadcast` sends a command to all of them."""

    def __init__(self, ranks: Collection[int], broadcast: Callable[[RankCommand], None]) -> None:
        self._ranks = ranks
        self._broadcast = broadcast
        self._methods: set[str] = set()
        self._ranks_for_stops: set[int] = set()  # each leaves once it has saved its final state
        self._id = ""
        self._method = ""
        self._commands = 0  # a rank handles each command in a new thread, and needs this number to order them
        self._paused: dict[int, Packet] = {}

    @property
    def serves_stops(self) -> bool:
        return bool(self._ranks_for_stops)

    @property
    def holds_up_peers(self) -> bool:
        """Whether a rank has paused between two sync steps, so that the next quorum waits for it."""
        return self._method == Method.PEERS and self._has_paused

    def request(self, id: str, method: str) -> None:
        """Asks the ranks to pause. An empty `id` lets them continue."""
        if id != self._id:
            self._id = id
            self._method = method
            self._paused = {}
            self._commands += 1
            self._broadcast({"type": "pause", "id": id, "method": method, "number": self._commands})

    def observe(self, rank: int, packet: Packet) -> None:
        kind = packet.get("type")
        if kind == "can_pause" and packet.get("withdrawn"):
            self._ranks_for_stops.discard(rank)
        elif kind == "can_pause" and packet.get("method") == STOP:
            self._ranks_for_stops.add(rank)
        elif kind == "can_pause":
            self._methods.add(str(packet.get("method")))
        elif kind == "paused" and packet.get("id") == self._id:
            self._paused[rank] = packet

    def add_status(self, heartbeat: Heartbeat) -> None:
        """Adds the ways in which the ranks can pause, and the state of the requested pause."""
        methods = set(self._methods)
        if heartbeat.get("jit") == "armed":
            methods.add(Method.JIT)
        if methods:
            heartbeat["methods"] = sorted(methods)
        if not self._id:
            return
        error = self._find_error()
        if error is not None:
            heartbeat["pause"] = {"id": self._id, "step": self._step, "error": error}
        elif self._has_paused:
            heartbeat["pause"] = {"id": self._id, "step": self._step, "error": ""}
        else:
            heartbeat["pause"] = {"id": self._id}

    def _find_error(self) -> str | None:
        """Returns why the requested pause has failed, or None."""
        for rank, packet in self._paused.items():
            if packet.get("error"):
                return f"rank {rank}: {packet['error']}"
        no_rank_will_pause = not self.serves_stops and not self._paused
        if self._method == STOP and no_rank_will_pause:
            return TRAINING_HAS_ENDED
        return None

    @property
    def _has_paused(self) -> bool:
        if self._method in (Method.SNAPSHOT, STOP):  # each rank must secure its own snapshot
            return len(self._paused) >= len(self._ranks)
        return bool(self._paused)  # one paused rank holds up its whole replica

    @property
    def _step(self) -> int | None:
        """The training step of the first rank that has answered."""
        steps: list[int | None] = [packet.get("step") for packet in self._paused.values()]
        return steps[0] if steps else None
