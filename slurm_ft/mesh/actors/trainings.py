"""Finds the replicas of a mesh whose torchft peers have finished without them.

Such a replica has no peer to heal from. It would train alone from step 0, and could overwrite the result.
"""

from __future__ import annotations


class Trainings:
    """Follows the `as_rank` blocks of all replicas. The URL of a Lighthouse identifies a training."""

    def __init__(self, replicas: int) -> None:
        self._replicas = replicas
        self._lighthouses: dict[int, str] = {}  # of the replicas that are in a block
        self._finished: dict[int, str] = {}  # the Lighthouse of each replica whose last block has ended
        self._finished_by_peer: dict[tuple[int, str], float] = {}  # by replica and Lighthouse, until it finishes too

    def entered(self, replica: int, lighthouse: str) -> None:
        self._lighthouses[replica] = lighthouse
        self._finished.pop(replica, None)

    def interrupted(self, replica: int) -> None:
        self._lighthouses.pop(replica, None)

    def finished(self, replica: int, has_committed: bool, now: float) -> None:
        lighthouse = self._lighthouses.pop(replica, "")
        self._finished[replica] = lighthouse
        is_first = self._finished_by_peer.pop((replica, lighthouse), None) is None
        if lighthouse and has_committed and is_first:
            for peer in set(range(self._replicas)) - {replica}:
                self._finished_by_peer.setdefault((peer, lighthouse), now)

    def peers(self, replica: int) -> list[int]:
        """Returns the other replicas that are in the training of this one, or have finished it."""
        lighthouse = self._lighthouses.get(replica)
        finished = self._finished if replica in self.unfinished() else {}
        blocks = finished | self._lighthouses
        return [peer for peer, url in blocks.items() if lighthouse and url == lighthouse and peer != replica]

    def unfinished(self) -> dict[int, float]:
        """Returns the replicas that are in a training that a peer has finished, each with the time of that."""
        blocks = [block for block in self._lighthouses.items() if block in self._finished_by_peer]
        return {replica: self._finished_by_peer[replica, lighthouse] for replica, lighthouse in blocks}
