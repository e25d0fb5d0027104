"""Collects what a heartbeat says about the waits and the speed of a node's ranks."""

from __future__ import annotations

from dataclasses import dataclass, field

from slurm_ft.wire.protocol import Packet

ASK_LIFETIME = 2.0
"""Seconds after which a rank that does not repeat `asks` has got its quorum, or is frozen."""


@dataclass
class NodeActivity:
    """The waits and the timing samples of one attempt's ranks. Times are monotonic seconds."""

    waiting: set[int] = field(default_factory=set)
    """Ranks that have reported a long wait for their peers."""
    _asked_at: dict[int, float] = field(default_factory=dict)
    """When each rank last said that its request for a quorum is pending."""
    _timings: dict[int, Packet] = field(default_factory=dict)
    """Each rank's latest timing sample since the last heartbeat, for straggler detection."""

    def observe(self, rank: int, packet: Packet, now: float) -> None:
        """Notes a packet of any type. All but `waits` show that the rank's wait is over."""
        kind = packet.get("type")
        if kind == "waits":
            self.waiting.add(rank)
            return
        self.waiting.discard(rank)
        if kind == "asks":
            self._asked_at[rank] = now
        elif kind == "pace":
            self._timings[rank] = packet

    def asking(self, now: float) -> set[int]:
        """Returns the ranks whose request for a quorum is pending."""
        return {rank for rank, at in self._asked_at.items() if now - at < ASK_LIFETIME}

    def take_timings(self) -> Packet:
        """Merges and clears the ranks' timing samples, keeping the maximum of each metric and network link."""
        samples = list(self._timings.values())
        self._timings.clear()
        merged: Packet = {}
        links: dict[str, float] = {}
        for name in ("work", "runs"):
            if values := [sample[name] for sample in samples if name in sample]:
                merged[name] = max(values)
        for sample in samples:
            for link, share in sample.get("links", {}).items():
                links[link] = max(share, links.get(link, 0.0))
        if links:
            merged["links"] = links
        return merged
