"""Finds the replicas of a mesh whose torchft peers have finished without them.

Such a replica has no peer to heal from. It would train alone from step 0, and could overwrite the result.
"""

from __future__ import annotations


class Trainings:
    """Follows the `as_rank` blocks of all replicas. The URL of a Lighthouse identifies a training."""

    def __init__(self, replicas: int) -> None:
        self._replicas = replicas
        self._lighthouses: dict[int, str] = {}
        """The Lighthouse of each replica that is in a block."""
        self._finished: dict[int, str] = {}
        """The Lighthouse of each replica whose last block has ended."""
        self._finished_by_peer: dict[tuple[int, str], float] = {}
        """When a peer has finished a training, by replica and Lighthouse, until that replica finishes it too."""

    def entered(self, replica: int, lighthouse: str) -> None:
        self._lighthouses[replica] = lighthouse
        self._finished.pop(replica, None)

    def interrupted(self, replica: int) -> None:
        self._lighthouses.pop(replica, None)

    def finished(self, replica: int, has_committed: bool, now: float) -> None:
        """Records the end of a replica's block. If it is the first to finish a training, its peers are behind."""
        lighthouse = self._lighthouses.pop(replica, "")
        self._finished[replica] = lighthouse
        is_first = self._finished_by_peer.pop((replica, lighthouse), None) is None
        if lighthouse and has_committed and is_first:
            for peer in set(range(self._replicas)) - {replica}:
                self._finished_by_peer.setdefault((peer, lighthouse), now)

    def peers(self, replica: int) -> list[int]:
        """Returns the other replicas that are in the training of this one, or have finished it."""
        lighthouse = self._lighthouses.get(replica)
        if not lighthouse:
            return []
        blocks = self._lighthouses
        if replica in self.unfinished():
            blocks = self._finished | blocks
        return [peer for peer, url in blocks.items() if url == lighthouse and peer != replica]

    def unfinished(self) -> dict[int, float]:
        """Returns the replicas that are in a training that a peer has finished, each with the time of that."""
        finished_at = {}
        for replica, lighthouse in self._lighthouses.items():
            if (replica, lighthouse) in self._finished_by_peer:
                finished_at[replica] = self._finished_by_peer[replica, lighthouse]
        return finished_at
