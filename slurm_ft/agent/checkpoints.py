"""Combines what the ranks of one node report about a checkpoint into one message for the controller."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from slurm_ft.core.checkpoints import MAX_OPEN, UNREPORTED
from slurm_ft.wire.protocol import CheckpointReport, Packet

ANNOUNCE_AFTER = 1.0
"""Seconds before a requested write is announced. Replicas that leave the write to another one finish sooner, and so
stay out of the event log."""


@dataclass
class _Write:
    first: Packet
    results: dict[int, Packet] = field(default_factory=dict)
    sent: CheckpointReport | None = None
    ended: bool = False


class HostWrites:
    """Tracks the recent checkpoint writes of one attempt. `ranks` are all ranks on the node, and `savers` are those
    that accept checkpoint requests."""

    def __init__(
        self, attempt: int, ranks: Collection[int], savers: Collection[int], send: Callable[[CheckpointReport], None]
    ) -> None:
        self._attempt = attempt
        self._ranks = ranks
        self._savers = savers
        self._send = send
        self._writes: dict[str, _Write] = {}

    def handle_packet(self, rank: int, packet: Packet) -> None:
        write = self._writes.setdefault(packet["id"], _Write(packet))
        if write.ended:
            return
        if packet["ended"]:
            write.results[rank] = packet
            if not self._missing(write):
                self._end(write)
        elif write.sent is None and (packet["own"] or packet["final"] or packet["files"]):
            write.first = {**packet, "m": write.first["m"]}
            self._report(write)
        if len(self._writes) > MAX_OPEN:
            oldest = self._writes.pop(next(iter(self._writes)))
            if not oldest.ended:
                self._end(oldest)

    def announce(self, after: float = ANNOUNCE_AFTER) -> None:
        """Reports the writes that have taken more than `after` seconds."""
        for write in self._writes.values():
            if not write.sent and not write.first["ended"] and time.monotonic() - write.first["m"] > after:
                self._report(write)

    def close(self) -> None:
        """Ends the checkpoints that only some ranks have reported, once all ranks have exited."""
        for write in self._writes.values():
            if write.results and not write.ended:
                self._end(write)

    def resend(self) -> None:
        """Resends all reports, because a new controller does not know which nodes have finished."""
        for write in self._writes.values():
            if write.sent:
                self._send({**write.sent, "age": time.monotonic() - write.first["m"]})

    def _missing(self, write: _Write) -> set[int]:
        return set(self._ranks if write.first["all_ranks"] else self._savers) - write.results.keys()

    def _end(self, write: _Write) -> None:
        write.ended = True
        results = [{**result, "rank": rank} for rank, result in sorted(write.results.items())]
        if missing := self._missing(write):
            results.append({"rank": min(missing), "error": UNREPORTED})
        self._report(write, results=results)

    def _report(self, write: _Write, results: list[Packet] | None = None) -> None:
        first = write.first
        write.sent = {
            "type": "checkpoint",
            "attempt": self._attempt,
            "id": first["id"],
            "step": first.get("step"),
            "all_ranks": first.get("all_ranks"),
            "final": first.get("final"),
            "files": first.get("files"),
            "age": time.monotonic() - first["m"],
            "timed": not first["ended"],
        }
        if results is not None:
            write.sent["results"] = results
        self._send(write.sent)
