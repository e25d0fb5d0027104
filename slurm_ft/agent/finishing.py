"""Tells whether ranks that outlive their peers still work, such as rank 0 when it exports the model."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial

from slurm_ft.agent import startup
from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.agent.ranks import Ranks
from slurm_ft.util.io_thread import IOThread
from slurm_ft.wire import rank_packets

HEARTBEAT_BYTES_PER_SECOND = 10_000
"""More than a hung rank moves through its sockets: for torchft's heartbeats, a mesh's pings or polling a store."""


class FinishWatch:
    """Watches the remaining ranks of one attempt on this node.

    Attributes:
        works: Whether a rank has lately done I/O, or has computed outside of a collective.
        sends_heartbeats: Whether the ranks write even when they hang.
    """

    def __init__(self, socket: RankSocket, ranks: Callable[[], Ranks], sends_heartbeats: bool) -> None:
        self._socket = socket
        self._ranks = ranks
        self.is_started = False
        self.works = False
        self.sends_heartbeats = sends_heartbeats
        self._in_collective: set[int] = set()  # NCCL spins while it waits
        self._tcp_totals: dict[int, int] = {}
        self._tcp_bytes = 0  # since the last sample; /proc counts neither send() nor recv()

    def on_activity(self, rank: int, packet: rank_packets.Activity) -> None:
        if packet["in_collective"]:
            self._in_collective.add(rank)
        total = packet["tcp_bytes"]
        self._tcp_bytes += abs(total - self._tcp_totals.get(rank, total))  # it falls when a connection is closed
        self._tcp_totals[rank] = total

    async def run(self, timeout: float, is_current: Callable[[], bool]) -> None:
        previous: startup.Sample | None = None
        with contextlib.closing(IOThread("finishing")) as proc:
            while is_current() and (roots := list(self._ranks().command_pids.values())):
                current = await proc.do(partial(startup.sample, roots))
                self.works = previous is not None and self._has_worked(previous, current)
                previous = current
                self._in_collective.clear()
                self._tcp_bytes = 0
                self._socket.broadcast({"type": "check_activity"})
                await asyncio.sleep(startup.sampling_interval(timeout))
        self.works = False

    def _has_worked(self, before: startup.Sample, after: startup.Sample) -> bool:
        if self._tcp_bytes > HEARTBEAT_BYTES_PER_SECOND * (after.at - before.at):
            return True
        spinning = [pid for rank, pid in self._ranks().pids.items() if rank in self._in_collective]
        idle_write_rate = HEARTBEAT_BYTES_PER_SECOND if self.sends_heartbeats else 0
        return startup.has_worked(before, after, spinning, idle_write_rate)
