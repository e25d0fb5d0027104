"""Detects ranks that have no process although no exit was reported."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from slurm_ft.controller.agents import Position
from slurm_ft.core.state import RANKS_RUN, Replica
from slurm_ft.protocol import Heartbeat


class MissingRanks:
    """Ranks that are said to run, and have no process: each sign of life of an agent says how many it looks after.
    `patience` is for how many seconds they may be missing, longer than a lost word takes to be said again."""

    def __init__(self, patience: float) -> None:
        self._patience = patience
        self._since: dict[Position, tuple[int, float]] = {}  # the attempt, and since when

    def on_heartbeat(self, replica: Replica, index: int, message: Heartbeat, now: float) -> None:
        """An agent whose news have all come says that it lives, and how many ranks it has; it says None while it
        starts them."""
        ranks = message.get("ranks")
        there = ranks is None or ranks >= len(_expected(replica, index)) or message.get("attempt") != replica.attempt
        self._note(replica, index, there, now)

    def _note(self, replica: Replica, index: int, there: bool, now: float) -> None:
        spot = replica.id, index
        if there:
            self._since.pop(spot, None)
        elif self._since.get(spot, (0, 0.0))[0] != replica.attempt:
            self._since[spot] = replica.attempt, now

    def reset_timers(self) -> None:
        """That nobody was heard was our own doing."""
        self._since.clear()

    def find(
        self, replicas: Sequence[Replica], agents: Collection[Position], now: float
    ) -> Iterator[tuple[Replica, int]]:
        """Each replica that is said to run, with a rank that does not. `agents` are those that there are."""
        for replica in replicas:
            for index in range(len(replica.hosts)) if replica.state in RANKS_RUN else ():
                spot = replica.id, index
                if replica.hosts[index] in replica.unreachable:
                    continue
                if spot not in agents and _expected(replica, index):
                    self._note(replica, index, there=False, now=now)
                attempt, since = self._since.get(spot, (0, now))
                if attempt == replica.attempt and now - since > self._patience:
                    del self._since[spot]
                    yield replica, min(_expected(replica, index))
                    break


def _expected(replica: Replica, index: int) -> Collection[int]:
    """The ranks on this host that have not ended well."""
    first = index * replica.ranks_per_host
    ranks = range(first, first + replica.ranks_per_host)
    return set(ranks) - replica.done_ranks if replica.done_ranks else ranks
