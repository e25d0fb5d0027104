"""Passes the requested checkpoints to another replica when writes fail, as they do on a node with a broken mount.

The replicas exchange their counts in the sync step, so all change the writer at the same commit. Other checkpoints stay
with the first replica, which may be the only one that evaluates and saves the best model.

The change of writer covers the paths of requested and periodic checkpoints, and paths that differ from them only in
numbers, once each replica has had a request since its start.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future

from slurm_ft.core.request_ids import series_of
from slurm_ft.train.replicas.writer_order import rank_writers

NOT_ASKED = -1
"""The count of a replica that has had no request since its start, and so cannot tell which paths to take over."""


class FailedWrites:
    """Counts this rank's failed writes, and orders the replicas by their counts.

    Attributes:
        by_member: The counts of the last commit, by torchft ID.
    """

    def __init__(self) -> None:
        self.by_member: dict[str, float] = {}
        self._series: set[str] = set()
        self._uncounted: list[Future[bool]] = []
        self._count = 0

    def track(self, folder: str, write: Future[bool], is_requested: bool) -> None:
        """Watches a write, if its path is like that of a requested checkpoint."""
        if is_requested:
            self._series.add(series_of(folder))
        if series_of(folder) in self._series:
            self._uncounted.append(write)

    def count(self) -> int:
        """Returns this rank's count. That does not change during a write, because the next writer may use its path."""
        if not self._series:
            return NOT_ASKED
        if all(write.done() for write in self._uncounted):
            errors = filter(None, (write.exception() for write in self._uncounted))
            # A state that is not finite is the same in all replicas.
            self._count += sum(not isinstance(error, FloatingPointError) for error in errors)
            self._uncounted.clear()
        return self._count

    def affect(self, folder: str) -> bool:
        """Returns whether failed writes change which replica writes to `folder`.

        The path decides, and not who asks for it: a script may also save to the paths of its callback by itself.
        """
        counts = self.by_member.values()
        if not any(counts) or NOT_ASKED in counts:
            return False
        return series_of(folder) in self._series

    def reorder(self, own: str, ahead: Sequence[str], members: Sequence[str]) -> list[str]:
        """Returns the members that precede `own` as writers. `ahead` are those that would without failed writes."""
        own_count = self.by_member.get(own, 0)  # also for members without a count, which so keep their place
        order = rank_writers({name: self.by_member.get(name, own_count) for name in (*ahead, own, *members)})
        return order[: order.index(own)]
