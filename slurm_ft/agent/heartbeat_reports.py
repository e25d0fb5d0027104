"""Passes on what a node's ranks say of their program, in every heartbeat.

That is what the program does with replicas (train/runtime/guards/replica_use.py), until the controller has settled the
layout, and its protection (train/runtime/monitors/protection.py). So a controller that takes over learns both without a
record of its own.
"""

from __future__ import annotations

from collections.abc import Callable

from slurm_ft.core.relaunch import Use
from slurm_ft.wire.protocol import Packet, RankCommand


class LayoutReports:
    """The use of replicas. `broadcast` sends a command to all ranks. `on_change` is called when `use` has changed."""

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


class ProtectionReports:
    """The protection of one attempt. `on_change` is called when `descriptions` has changed."""

    def __init__(self, is_first_node: bool, on_change: Callable[[], None]) -> None:
        self._is_first_node = is_first_node
        self._on_change = on_change
        self._by_rank: dict[int, list[Packet]] = {}
        self.descriptions: list[Packet] = []
        """The distinct descriptions. The first node has none before rank 0, which may be the only rank that saves."""

    def handle_packet(self, rank: int, packet: Packet) -> None:
        states = packet.get("states")
        if not isinstance(states, list):
            return
        common = {"world": packet.get("world"), "settled": packet.get("settled")}
        self._by_rank[rank] = [state | common for state in states if isinstance(state, dict)]
        if self._is_first_node and 0 not in self._by_rank:
            return
        distinct = {repr(state): state for _, states in sorted(self._by_rank.items()) for state in states}
        if list(distinct.values()) != self.descriptions:
            self.descriptions = list(distinct.values())
            self._on_change()

    def on_unattached(self, reason: str) -> None:
        """Speaks for a rank 0 that trains without slurm-ft's hooks."""
        state = {"reason": reason, "remedy": "see `slurm-ft docs troubleshooting if-slurm-ft-cannot-attach`"}
        self.handle_packet(0, {"states": [state], "world": 0, "settled": True})
