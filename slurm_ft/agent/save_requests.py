"""Forwards the controller's checkpoint requests to a node's ranks, and their replies to the controller."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterable

from slurm_ft.wire.protocol import Packet, RankCommand, Report, SaverDefaults


class SaveRequests:
    """Handles the checkpoint requests of the current attempt.

    A rank that has sent `can_save` gets a command on its socket. Other ranks get the run's save signal, if one is
    configured. `send_to_rank(rank, command)` and `signal_rank(signum, rank)` return whether they reached the rank.
    """

    def __init__(
        self,
        index: int,
        save_signal: str,
        send_to_rank: Callable[[int, RankCommand], bool],
        signal_rank: Callable[[int, int], bool],
        send: Callable[[Report], None],
    ) -> None:
        self._index = index
        self._send_to_rank = send_to_rank
        self._signal_rank = signal_rank
        self._send = send
        self._signum = signal.Signals[save_signal] if save_signal else 0
        self.savers: dict[int, SaverDefaults] = {}
        """The ranks that accept checkpoint requests, with the program's defaults for periodic checkpoints."""
        self._id = ""
        self._replies: list[Report] = []
        self._unmatched: dict[int, Packet] = {}
        """Each rank's last reply to an unknown request. It may have learned of the request from a peer first."""

    def begin_attempt(self) -> None:
        """Forgets the previous attempt's ranks and request."""
        self.savers.clear()
        self._unmatched.clear()
        self._id = ""
        self._replies = []

    def handle_packet(self, rank: int, packet: Packet, attempt: int) -> bool:
        """Processes a `can_save` or `saved` packet. Returns False for any other type."""
        if packet.get("type") == "can_save":
            self.savers[rank] = {"every": packet.get("every", ""), "keep": packet.get("keep", 0)}
            return True
        if packet.get("type") != "saved":
            return False
        if packet.get("id") == self._id:
            self._reply(
                {
                    "type": "saved",
                    "attempt": attempt,
                    "rank": rank,
                    "id": self._id,
                    "step": packet.get("step"),
                    "wrote": packet.get("wrote"),
                    "path": packet.get("path"),
                    "error": packet.get("error"),
                }
            )
        else:
            self._unmatched[rank] = packet
        return True

    def request(self, id: str, attempt: int, ranks: Iterable[int]) -> None:
        """Asks the ranks to save a checkpoint. A repeated `id` only resends the earlier replies."""
        if id == self._id:
            for message in self._replies:
                self._send(message)
            return
        self._id = id
        self._replies = []
        asked = [rank for rank in ranks if rank in self.savers and self._send_to_rank(rank, {"type": "save", "id": id})]
        others = [rank for rank in ranks if rank not in asked] if self._signum else []
        signaled = [rank for rank in others if self._signal_rank(self._signum, rank)]
        self._reply({"type": "save_asked", "id": id, "attempt": attempt, "index": self._index, "able": asked,
                   "signalled": signaled})  # fmt: skip
        for rank, packet in list(self._unmatched.items()):
            self.handle_packet(rank, packet, attempt)

    def request_periodic(self, id: str, ranks: Iterable[int], by_signal: bool) -> None:
        """Requests a periodic checkpoint, without tracking the replies."""
        for rank in ranks:
            if rank in self.savers:
                self._send_to_rank(rank, {"type": "save", "id": id, "periodic": True})
            elif by_signal and self._signum:
                self._signal_rank(self._signum, rank)

    def _reply(self, message: Report) -> None:
        self._replies.append(message)
        self._send(message)
