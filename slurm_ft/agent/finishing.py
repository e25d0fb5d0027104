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

HEARTBEAT_BYTES_PER_SECOND = 10_000
"""More than torchft's Manager or a worker of a mesh writes to its sockets while it hangs."""


class FinishWatch:
    """Watches the remaining ranks of one attempt on this node.

    Attributes:
        works: Whether a rank has lately done I/O, or has computed outside of a collective.
        sends_heartbeats: Whether the ranks write even when they hang.
        in_collective: The ranks that have answered the last `check_collective`. NCCL spins while it waits.
    """

    def __init__(self, socket: RankSocket, ranks: Callable[[], Ranks], sends_heartbeats: bool) -> None:
        self._socket = socket
        self._ranks = ranks
        self.is_started = False
        self.works = False
        self.sends_heartbeats = sends_heartbeats
        self.in_collective: set[int] = set()

    async def run(self, timeout: float, is_current: Callable[[], bool]) -> None:
        previous: startup.Sample | None = None
        with contextlib.closing(IOThread("finishing")) as proc:
            while is_current() and (roots := list(self._ranks().command_pids.values())):
                current = await proc.do(partial(startup.sample, roots))
                self.works = previous is not None and self._has_worked(previous, current)
                previous = current
                self.in_collective.clear()
                self._socket.broadcast({"type": "check_collective"})
                await asyncio.sleep(startup.sampling_interval(timeout))
        self.works = False

    def _has_worked(self, before: startup.Sample, after: startup.Sample) -> bool:
        spinning = [pid for rank, pid in self._ranks().pids.items() if rank in self.in_collective]
        idle_write_rate = HEARTBEAT_BYTES_PER_SECOND if self.sends_heartbeats else 0
        return startup.has_worked(before, after, spinning, idle_write_rate)
