"""What an agent hears from its ranks and tells the controller, where it is kept until it is acknowledged.

The ledger must know of every commit, also of those whose news was under way when the controller's host died. So each
piece of news has a number `n`, from 1 on for each agent. A controller writes down the next number alone, and the number
goes into the log with it; in its answers to signs of life it says how far it has come. One that sees a gap, or does not
know the agent, asks `who`, and is told all again from there. So nothing is lost and nothing is written twice, whichever
controller writes it.

Commits that wait for the next sign of life, or the next other news, are told as one (core/commits.py).
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from typing import cast

from slurm_ft.core.commits import Commits
from slurm_ft.protocol import (
    CommitRange,
    Report,
)

MAX_MESSAGES = 100_000
"""Messages that are kept. A run without a controller for so long that there are more loses the oldest."""


class Outbox:
    """Numbers messages, sends them, and keeps them until they are acknowledged."""

    def __init__(self, send: Callable[[Report], None]) -> None:
        self._send = send
        self._kept: deque[tuple[float, Report]] = deque(maxlen=MAX_MESSAGES)
        self._open: tuple[Commits, int, int] | None = None
        self._usual = 0.0
        self.last = self.lost = 0
        """The number of the newest message, and how many old ones had to go."""

    @property
    def first(self) -> int:
        """The number of the oldest message that can be told again."""
        return int(self._kept[0][1]["n"]) if self._kept else self.last + 1

    def add_commits(self, commits: Commits, attempt: int, votes: int) -> None:
        """Tell these commits, at the latest at the next `flush`. `votes` is how many the attempt has had with them."""
        together = self._open[0].joined(commits, self._usual) if self._open and self._open[1] == attempt else None
        if together is None:
            self.flush()
        else:
            self._usual = together.step_seconds
        self._open = together or commits, attempt, votes

    def flush(self) -> None:
        """Tell the commits that wait."""
        if self._open:
            (commits, attempt, votes), self._open = self._open, None
            self.send(
                {
                    "type": "commits",
                    "attempt": attempt,
                    "rank": 0,
                    "votes": votes,
                    "age": time.monotonic() - commits.ended,
                    "seconds": commits.ended - commits.began,
                    **cast(CommitRange, commits.to_data()),
                }
            )

    def send(self, message: Report) -> None:
        self.flush()
        self.last += 1
        numbered = message.copy()
        numbered["n"] = self.last
        self.lost += len(self._kept) == self._kept.maxlen
        self._kept.append((time.monotonic(), numbered))
        self._send(numbered)

    def acknowledge(self, n: int) -> None:
        while self._kept and self._kept[0][1]["n"] <= n:
            self._kept.popleft()

    def resend(self) -> None:
        """Send all that is kept. The `age` of what it tells has grown meanwhile."""
        now = time.monotonic()
        for told, message in self._kept:
            resent = message.copy()
            if "age" in resent:
                resent["age"] += now - told
            self._send(resent)
