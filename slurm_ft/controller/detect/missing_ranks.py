"""Detects ranks that have no process although no exit was reported."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from slurm_ft.controller.agents import Position
from slurm_ft.core.state import RANKS_RUN, Replica
from slurm_ft.wire.protocol import Heartbeat


class MissingRanks:
    """Compares the rank count in each heartbeat with the run's state.

    A rank fails after it has been missing for `timeout` seconds, which must be enough to resend a lost exit report.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._since: dict[Position, tuple[int, float]] = {}  # attempt, and time first missed

    def on_heartbeat(self, replica: Replica, index: int, message: Heartbeat, now: float) -> None:
        """Applies a heartbeat from an agent whose reports have all arrived."""
        ranks = message.get("ranks")
        present = ranks is None or ranks >= len(_expected(replica, index)) or message.get("attempt") != replica.attempt
        self._update(replica, index, present, now)

    def _update(self, replica: Replica, index: int, present: bool, now: float) -> None:
        position = replica.id, index
        if present:
            self._since.pop(position, None)
        elif self._since.get(position, (0, 0.0))[0] != replica.attempt:
            self._since[position] = replica.attempt, now

    def reset_timers(self) -> None:
        self._since.clear()

    def find(
        self, replicas: Sequence[Replica], agents: Collection[Position], now: float
    ) -> Iterator[tuple[Replica, int]]:
        """Yields each running replica that has a missing rank, with that rank. `agents` are the registered agents."""
        for replica in replicas:
            for index in range(len(replica.hosts)) if replica.state in RANKS_RUN else ():
                position = replica.id, index
                if replica.hosts[index] in replica.unreachable or not _expected(replica, index):
                    continue
                if position not in agents:
                    self._update(replica, index, present=False, now=now)
                attempt, since = self._since.get(position, (0, now))
                if attempt == replica.attempt and now - since > self._timeout:
                    del self._since[position]
                    yield replica, min(_expected(replica, index))
                    break


def _expected(replica: Replica, index: int) -> Collection[int]:
    """Returns the node's ranks that have not exited with code 0."""
    first = index * replica.ranks_per_host
    ranks = range(first, first + replica.ranks_per_host)
    return set(ranks) - replica.done_ranks if replica.done_ranks else ranks
