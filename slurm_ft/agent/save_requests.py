from __future__ import annotations

import signal
from collections.abc import Callable, Iterable

from slurm_ft.protocol import (
    Packet,
    RankCommand,
    Report,
    SaverDefaults,
)


class SaveRequests:
    """The save of one attempt's ranks. One that has said `can_save` gets a packet; another one gets the run's save
    signal, where there is one. Whoever asks twice with the same id gets the same answers and nobody is signalled again.

    `tell(rank, packet)` and `signal_rank(number, rank)` say whether there was such a rank.
    """

    def __init__(
        self,
        index: int,
        save_signal: str,
        tell: Callable[[int, RankCommand], bool],
        signal_rank: Callable[[int, int], bool],
        send: Callable[[Report], None],
    ) -> None:
        self._index, self._tell, self._signal_rank, self._send = index, tell, signal_rank, send
        self._number = signal.Signals[save_signal] if save_signal else 0
        self.able: dict[int, SaverDefaults] = {}
        """The ranks that take requests, with the program's defaults for periodic checkpoints."""
        self._id = ""
        self._said: list[Report] = []

    def begin_attempt(self) -> None:
        """The ranks are new ones: what the old ones could, or were asked, is forgotten."""
        self.able.clear()
        self._id, self._said = "", []

    def handle_packet(self, rank: int, packet: Packet, attempt: int) -> bool:
        """Take in a rank's packet; says whether it was about saving."""
        if packet.get("type") == "can_save":
            self.able[rank] = {"every": packet.get("every", ""), "keep": packet.get("keep", 0)}
            return True
        if packet.get("type") != "saved":
            return False
        if packet.get("id") == self._id:
            self._say(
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
        return True

    def ask(self, id: str, attempt: int, ranks: Iterable[int]) -> None:
        """Ask these ranks, those that run here."""
        if id == self._id:
            for message in self._said:
                self._send(message)
            return
        self._id, self._said = id, []
        able = [rank for rank in ranks if rank in self.able and self._tell(rank, {"type": "save", "id": id})]
        others = [rank for rank in ranks if rank not in able] if self._number else []
        signalled = [rank for rank in others if self._signal_rank(self._number, rank)]
        self._say({"type": "save_asked", "id": id, "attempt": attempt, "index": self._index, "able": able,
                   "signalled": signalled})  # fmt: skip

    def ask_periodic(self, id: str, ranks: Iterable[int], by_signal: bool) -> None:
        """Requests a periodic checkpoint. Nobody waits for an answer."""
        for rank in ranks:
            if rank in self.able:
                self._tell(rank, {"type": "save", "id": id, "periodic": True})
            elif by_signal and self._number:
                self._signal_rank(self._number, rank)

    def _say(self, message: Report) -> None:
        self._said.append(message)
        self._send(message)
