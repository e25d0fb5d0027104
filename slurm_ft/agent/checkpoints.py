"""Passes checkpoint requests on to a node's ranks, and their reports to the controller.

A rank reports its part of a checkpoint once (`rank_packets.Checkpoint`). The parts of all ranks on the node go to the
controller in one message. A part with the ID of the open request is also that rank's reply, and is sent at once.
Whether the checkpoint is complete is not decided here, but in core/checkpoint_completion.py.

A rank that accepts no requests gets the save signal. submitit's signal ends its task, so it is deferred until the end
of a stop if slurm-ft has a state to store (submitit_plugin/warning.py).
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from slurm_ft.core.checkpoint_completion import UNREPORTED
from slurm_ft.core.checkpoints import MAX_OPEN
from slurm_ft.wire import rank_packets
from slurm_ft.wire.protocol import CheckpointReport, Packet, RankCommand, Report, SaveAsked, SaverDefaults

ANNOUNCE_AFTER = 1.0
"""Seconds before a requested write is announced. Replicas that leave the write to another one finish sooner, and so
stay out of the event log."""


@dataclass
class _Write:
    """One checkpoint on this node. `sent` is the latest report about it."""

    first: rank_packets.Checkpoint
    parts: dict[int, rank_packets.Checkpoint] = field(default_factory=dict)
    sent: CheckpointReport | None = None

    @property
    def age(self) -> float:
        return time.monotonic() - self.first["m"]

    @property
    def has_ended(self) -> bool:
        return self.sent is not None and "results" in self.sent


@dataclass
class NodeCheckpoints:
    """The checkpoints of one attempt on this node.

    Attributes:
        attempt: The attempt's number.
        index: The node's position in its replica.
        ranks: All ranks on the node. The agent changes the collection when a launcher renumbers them.
        save_signal: The name of the signal for ranks that accept no requests, or "".
        send_to_rank: Sends a command, and returns whether it has reached the rank.
        signal_rank: Sends a signal `(signum, rank)`, and returns whether the rank handles it.
        report: Sends a report to the controller.
    """

    attempt: int
    index: int
    ranks: Collection[int]
    save_signal: str
    send_to_rank: Callable[[int, RankCommand], bool]
    signal_rank: Callable[[int, int], bool]
    report: Callable[[Report], None]
    savers: dict[int, SaverDefaults] = field(default_factory=dict)
    """The ranks that accept checkpoint requests, with the program's defaults for periodic checkpoints."""
    may_defer: set[int] = field(default_factory=set)
    """The ranks that can take the save signal after their just-in-time checkpoint."""
    deferred: set[int] = field(default_factory=set)
    """Those for which the latest request has deferred it."""
    _busy_since: dict[int, float | None] = field(default_factory=dict)
    """The monotonic time since which each rank has waited for the storage without progress."""
    _writes: dict[str, _Write] = field(default_factory=dict)  # by ID, the oldest first
    _request: str = ""  # the ID of the latest request that the run has waited for
    _replies: list[Report] = field(default_factory=list)

    # Requests from the controller

    def request(self, id: str, running: Collection[int], needs_snapshot: bool = False, is_armed: bool = False) -> None:
        """Asks the running ranks to save. A repeated `id` only resends the earlier replies.

        `needs_snapshot` tells the controller that a stop must also request a snapshot. With `is_armed`, the ranks can
        write a just-in-time checkpoint.
        """
        if id == self._request:
            for reply in self._replies:
                self.report(reply)
            return
        self._request = id
        self._replies = []
        has_state_to_store = bool(self.savers) or needs_snapshot or is_armed
        self.deferred = self.may_defer.intersection(running) if has_state_to_store else set()
        asked = []
        signaled = []
        for rank in running:
            if rank in self.savers and self.send_to_rank(rank, {"type": "save", "id": id}):
                asked.append(rank)
            elif rank not in self.deferred and self._send_save_signal(rank):
                signaled.append(rank)
        answer: SaveAsked = {
            "type": "save_asked",
            "id": id,
            "attempt": self.attempt,
            "index": self.index,
            "able": asked,
            "signalled": signaled,
        }
        if self.deferred:
            answer["deferred"] = sorted(self.deferred)
        if needs_snapshot:
            answer["snapshots"] = True
        self._reply(answer)
        # The ranks may have learned of the request from a peer first, and have saved already.
        if write := self._writes.get(id):
            for rank, part in write.parts.items():
                self._reply_with_part(rank, part)

    def request_periodic(self, id: str, running: Collection[int], by_signal: bool) -> None:
        """Requests a periodic checkpoint. The controller waits for no reply."""
        for rank in running:
            if rank in self.savers:
                self.send_to_rank(rank, {"type": "save", "id": id, "periodic": True})
            elif by_signal:
                self._send_save_signal(rank)

    def _send_save_signal(self, rank: int) -> bool:
        return bool(self.save_signal) and self.signal_rank(signal.Signals[self.save_signal], rank)

    def _reply_with_part(self, rank: int, part: rank_packets.Checkpoint) -> None:
        self._reply(
            {
                "type": "saved",
                "attempt": self.attempt,
                "rank": rank,
                "id": part["id"],
                "step": part["step"],
                "wrote": part["wrote"],
                "path": part["path"],
                "error": part["error"],
            }
        )

    def _reply(self, reply: Report) -> None:
        self._replies.append(reply)
        self.report(reply)

    # Packets from the ranks

    def on_can_save(self, rank: int, packet: rank_packets.CanSave) -> None:
        self.savers[rank] = {"every": packet["every"], "keep": packet["keep"]}

    def on_storage(self, rank: int, is_busy: bool) -> None:
        self._busy_since[rank] = time.monotonic() if is_busy else None

    def storage_wait(self) -> float | None:
        """Returns the longest time for which a rank has been waiting for the storage, or None if no rank is."""
        starts = [since for since in self._busy_since.values() if since]
        if not starts:
            return None
        return time.monotonic() - min(starts)

    def on_checkpoint(self, rank: int, packet: rank_packets.Checkpoint) -> None:
        write = self._writes.setdefault(packet["id"], _Write(packet))
        if packet["ended"]:
            self._on_part(write, rank, packet)
        elif write.sent is None and _is_announced_at_once(packet):
            write.first = packet | {"m": write.first["m"]}
            self._report_write(write)
        if len(self._writes) > MAX_OPEN:
            oldest = self._writes.pop(next(iter(self._writes)))
            if not oldest.has_ended:
                self._end(oldest)

    def _on_part(self, write: _Write, rank: int, part: rank_packets.Checkpoint) -> None:
        write.parts[rank] = part
        if not write.has_ended and not self._missing_ranks(write):
            self._end(write)
        # The reply goes last, so that the checkpoint is in the index when its request ends and the run may stop.
        if part["id"] == self._request:
            self._reply_with_part(rank, part)

    # Reports of the whole node

    def announce(self, after: float = ANNOUNCE_AFTER) -> None:
        """Reports the writes that have taken more than `after` seconds."""
        for write in self._writes.values():
            start_is_unreported = write.sent is None and not write.first["ended"]
            if start_is_unreported and write.age > after:
                self._report_write(write)

    def close(self) -> None:
        """Ends the checkpoints that only some ranks have reported, once all ranks have exited."""
        for write in self._writes.values():
            if write.parts and not write.has_ended:
                self._end(write)

    def resend(self) -> None:
        """Resends all reports, because a new controller does not know which nodes have finished."""
        for write in self._writes.values():
            if write.sent:
                self.report({**write.sent, "age": write.age})

    def _missing_ranks(self, write: _Write) -> set[int]:
        expected = self.ranks if write.first["all_ranks"] else self.savers
        return set(expected) - write.parts.keys()

    def _end(self, write: _Write) -> None:
        results: list[Packet] = [{**part, "rank": rank} for rank, part in sorted(write.parts.items())]
        if missing := self._missing_ranks(write):
            results.append({"rank": min(missing), "error": UNREPORTED})
        self._report_write(write, results)

    def _report_write(self, write: _Write, results: list[Packet] | None = None) -> None:
        first = write.first
        write.sent = {
            "type": "checkpoint",
            "attempt": self.attempt,
            "id": first["id"],
            "step": first["step"],
            "all_ranks": first["all_ranks"],
            "final": first["final"],
            "files": first["files"],
            "format": first["format"],
            "age": write.age,
            "timed": not first["ended"],
        }
        if results is not None:
            write.sent["results"] = results
        self.report(write.sent)


def _is_announced_at_once(packet: rank_packets.Checkpoint) -> bool:
    """Returns False only for a requested checkpoint that the rank may still leave to another replica."""
    return bool(packet["own"] or packet["final"] or packet["files"])
