"""Lets a node's ranks write a just-in-time (JIT) checkpoint before they are stopped.

A rank sends `jit` packets with a `state`: `armed` once it can write one, `off` when it no longer can, `writing` while
the write makes progress, and `done` with the result. It may also start by itself, after an exception or SIGTERM.
A rank that is `listening` is asked and awaited like an armed one, but nothing may rely on its checkpoint.

The ranks get SIGTERM once they have finished. A rank that waits for slow or full storage gets up to `--outage-timeout`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Set
from typing import NamedTuple

from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.core.events import get_int, get_number
from slurm_ft.wire.protocol import JitReport, JitResult, JitState, Packet, WriteJit

ACK_TIMEOUT = 5.0
"""Seconds for a rank to respond to the command. A frozen rank, or one whose GIL is held, never does."""
POLL_INTERVAL = 0.01


class _Writer(NamedTuple):
    """When a writing rank was last heard from (monotonic seconds), and how long it may stay silent."""

    heard_at: float
    timeout: float


class JitWrites:
    """Tracks the JIT checkpoints of one attempt on this node.

    Args:
        attempt: The attempt's number.
        stall_timeout: Seconds without a `writing` packet after which a rank is given up. There is no total limit.
        socket: The connection to the ranks.
        running: Returns the ranks that have a process.
        report: Sends a report to the controller.
        on_change: Called when `state` may have changed.
    """

    def __init__(
        self,
        attempt: int,
        stall_timeout: float,
        socket: RankSocket,
        running: Callable[[], list[int]],
        report: Callable[[JitReport], None],
        on_change: Callable[[], None],
    ) -> None:
        self._attempt = attempt
        self._stall_timeout = stall_timeout
        self._socket = socket
        self._running = running
        self._report = report
        self._on_change = on_change
        self._armed: set[int] = set()
        self._listening: set[int] = set()
        self._writers: dict[int, _Writer] = {}  # by rank
        self._result: JitResult | None = None  # the best one of this round
        self._round = 0
        self._requested = False  # the agent has asked for the checkpoint, and will stop the ranks after it
        self._cancelled = False
        self._idle = asyncio.Event()  # set while there are no writers
        self._idle.set()

    @property
    def state(self) -> JitState:
        if self._writers:
            return "writing"
        if any(map(self._is_alive, self._armed)):
            return "armed"
        return "listening" if any(map(self._is_alive, self._listening)) else ""

    def handle_packet(self, rank: int, packet: Packet) -> None:
        state = packet.get("state")
        if self._cancelled:
            return
        if state == "armed" and rank not in self._armed:
            if self._result is not None and not self._writers:  # the program has caught its exception and trains on
                self._round += 1
                self._result = None
            self._armed.add(rank)
            self._on_change()
        elif state == "listening":
            self._listening.add(rank)
            self._on_change()
        elif state == "off":
            self._armed.discard(rank)
            self._on_change()
        elif state == "writing":
            self._expect(rank, self._stall_timeout)
        elif state == "done":
            result: JitResult = {
                "step": get_int(packet, "step"),
                "bytes": get_int(packet, "bytes") or 0,
                "seconds": round(get_number(packet, "seconds") or 0.0, 3),
                "error": str(packet.get("error") or ""),
            }
            self._finish(rank, result)

    async def write(self, to_storage: bool = False, signalled: Set[int] = frozenset()) -> None:
        """Asks the armed ranks to write, and waits until each writer is done, dead or stalled.

        With `to_storage`, they do not hand the checkpoint to the keepers. The ranks in `signalled` then take their
        deferred save signal, and are awaited even if they have nothing to write.
        """
        self._requested = True
        if self._cancelled:
            signalled = frozenset()
        for rank in sorted(self._armed | self._listening | signalled):
            command: WriteJit = {"type": "jit", "to_storage": to_storage}
            if rank in signalled:
                command["signal"] = True
            if not self._is_alive(rank):
                continue
            was_sent = self._socket.send(rank, command)
            if was_sent and rank not in self._writers:
                self._expect(rank, min(ACK_TIMEOUT, self._stall_timeout))
        self._armed.clear()
        self._listening.clear()
        await self._idle.wait()

    def write_early(self) -> None:
        """Asks the armed ranks for a checkpoint after which they train on. They report nothing, and stay armed."""
        for rank in sorted(self._armed):
            self._socket.send(rank, {"type": "early_jit"})

    def cancel(self) -> None:
        """Stops waiting, for the rest of the attempt."""
        self._cancelled = True
        self._armed.clear()
        self._listening.clear()
        for rank in list(self._writers):
            self._fail(rank, "the ranks were stopped before they had finished")

    def _is_alive(self, rank: int) -> bool:
        return rank in self._socket.ranks() and rank in self._running()

    def _expect(self, rank: int, timeout: float) -> None:
        """Counts a rank as writing, and gives it `timeout` seconds for its next packet."""
        self._writers[rank] = _Writer(time.monotonic(), timeout)
        if self._idle.is_set():
            self._idle.clear()
            self._send(None)
            asyncio.get_running_loop().call_soon(self._give_up_dead_or_stalled)

    def _give_up_dead_or_stalled(self) -> None:
        for rank in list(self._writers):
            self._socket.drain(rank)  # a result that is still unread must not count as a death or a stall
            if rank not in self._writers:
                continue
            writer = self._writers[rank]
            if not self._is_alive(rank):
                self._fail(rank, f"rank {rank} exited before it had finished")
            elif time.monotonic() - writer.heard_at > writer.timeout:
                self._fail(rank, f"rank {rank} made no progress for {writer.timeout:g} s")
        if self._writers:
            asyncio.get_running_loop().call_later(POLL_INTERVAL, self._give_up_dead_or_stalled)

    def _fail(self, rank: int, error: str) -> None:
        self._finish(rank, {"step": None, "bytes": 0, "seconds": 0.0, "error": error})

    def _finish(self, rank: int, result: JitResult) -> None:
        """Takes a rank's result. Reports the node's best result when it improves, and after the last writer."""
        self._armed.discard(rank)
        self._listening.discard(rank)
        self._writers.pop(rank, None)
        better = self._result is None or _precedence(result) > _precedence(self._result)
        if better:
            self._result = result
        if better or not self._writers:
            self._send(self._result)
        if not self._writers:
            self._idle.set()

    def _send(self, result: JitResult | None) -> None:
        self._report(
            {
                "type": "jit",
                "attempt": self._attempt,
                "round": self._round,
                "state": self.state,
                "stopping": self._requested,
                "result": result,
            }
        )


def _precedence(result: JitResult) -> tuple[bool, bool]:
    """Returns a sort key for results: a complete checkpoint beats an error, which beats an empty result.

    One rank that has seen the complete checkpoint outweighs the errors of the others.
    """
    has_failed = bool(result["error"])
    is_complete = result["step"] is not None and not has_failed
    return is_complete, has_failed
