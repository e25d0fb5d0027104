"""Tells whether ranks that outlive their peers still work, such as rank 0 when it exports the model.

A rank outlives its peers once another rank of its replica has exited with code 0, or another torchft replica has
finished. Reading, writing and computing count as work, also in child processes. Spinning in a collective does not. TCP
traffic counts only above the rate of heartbeats. With torchft or in a mesh, that minimum applies to all writes.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial

from slurm_ft.agent import slow_start
from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.agent.ranks import Ranks
from slurm_ft.util.io_thread import IOThread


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

    async def run(self, timeout: float, is_current: Callable[[], bool]) -> None:
        previous: slow_start.ProcessSample | None = None
        with contextlib.closing(IOThread("finishing")) as proc:
            while is_current() and (roots := list(self._ranks().command_pids.values())):
                current = await proc.do(partial(slow_start.sample, roots, dict(self._socket.activity)))
                idle_write_rate = slow_start.HEARTBEAT_BYTES_PER_SECOND if self.sends_heartbeats else 0
                self.works = previous is not None and slow_start.has_worked(previous, current, idle_write_rate)
                previous = current
                self._socket.broadcast({"type": "check_activity"})
                await asyncio.sleep(slow_start.sampling_interval(timeout))
        self.works = False
