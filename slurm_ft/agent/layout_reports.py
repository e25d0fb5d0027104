"""Passes on what a node's ranks have seen their program do with replicas (train/runtime/guards/replica_use.py).

The report is part of every heartbeat until the controller has settled the layout, so it survives a controller's crash.
"""

from __future__ import annotations

from collections.abc import Callable

from slurm_ft.core.relaunch import Use
from slurm_ft.wire.protocol import Packet, RankCommand


class LayoutReports:
    """`broadcast` sends a command to all ranks, and `on_change` is called when `use` has changed."""

    def __init__(self, broadcast: Callable[[RankCommand], None], on_change: Callable[[], None]) -> None:
        self._broadcast = broadcast
        self._on_change = on_change
        self._settled = False
        self._has_waiting_ranks = False
        self.use = ""
        """The first report of a rank, while the layout is not settled."""

    def handle_packet(self, packet: Packet) -> None:
        self._has_waiting_ranks |= bool(packet.get("waits"))
        if self._settled:
            self.settle()
        elif not self.use and packet.get("use") in list(Use):
            self.use = packet["use"]
            self._on_change()

    def settle(self) -> None:
        """Lets the ranks continue, now and in later attempts."""
        self._settled = True
        self.use = ""
        if self._has_waiting_ranks:
            self._has_waiting_ranks = False
            self._broadcast({"type": "proceed"})
