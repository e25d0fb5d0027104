"""Decides when a replica's start is stuck, from what its agents measure (agent/slow_start.py).

A start may take any time while some rank works, because the others may be waiting for it. That includes the ranks of
other replicas that are starting, which may hold a build lock.
"""

from __future__ import annotations

from collections.abc import Iterable

from slurm_ft.core.state import Replica


class StartupActivity:
    """The seconds for which each node of each starting replica has done no work."""

    def __init__(self) -> None:
        self._idle: dict[int, dict[int, float | None]] = {}

    def forget(self, replica: int) -> None:
        self._idle.pop(replica, None)

    def record(self, replica: int, index: int, idle: float | None) -> None:
        """Records for how long a node has done no work. `idle` is None if the node cannot tell."""
        self._idle.setdefault(replica, {})[index] = idle

    def idle_seconds(self, replica: Replica, starting: Iterable[Replica]) -> float | None:
        """Returns the time since any starting rank has worked, or None if a node of `replica` cannot tell."""
        own = self._of(replica)
        if not own or None in own:
            return None
        return min(idle for each in (replica, *starting) for idle in self._of(each) if idle is not None)

    def _of(self, replica: Replica) -> list[float | None]:
        nodes = self._idle.get(replica.id, {})
        return [nodes.get(index) for index in range(len(replica.hosts))]
