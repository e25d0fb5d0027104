"""Orders the members of a quorum as writers of a checkpoint: those that are up to date, by their failed writes.

Writes fail on a node with a broken mount, for example. The replicas exchange their counts in the tally, so all change
the writer at the same commit. That covers the paths of requested and periodic checkpoints, and paths that differ from
them only in numbers, once each replica has had a request since its start. Other checkpoints stay with the first
replica, which may be the only one that evaluates and saves the best model.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from typing import TYPE_CHECKING

from slurm_ft.core.request_ids import series_of
from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.replicas.optimizer.heals import NOT_UP_TO_DATE, Row
from slurm_ft.train.replicas.writer_order import rank_writers

if TYPE_CHECKING:
    from slurm_ft.train.replicas.manager import Manager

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


class WriterOrder:
    """Remembers which members were up to date in the last step, and passes their counts to `failed_writes`."""

    def __init__(self, manager: Manager, failed_writes: FailedWrites) -> None:
        self._manager = manager
        self._failed_writes = failed_writes
        self._up_to_date: list[str] | None = None  # None unless the last step was applied

    def forget(self) -> None:
        self._up_to_date = None

    def update(self, rows: Sequence[Row]) -> None:
        """Takes the order from the `rows` of a step that is applied."""
        members = zip(self._manager.last_quorum.replica_ids, rows, strict=True)
        counts = {name: row.failed_writes for name, row in members if row.age != NOT_UP_TO_DATE}
        self._failed_writes.by_member = counts
        self._up_to_date = list(counts)

    def ahead(self) -> list[str] | None:
        """Returns the up-to-date members that precede this replica, or None if it is not up to date itself."""
        own = ManagerView(self._manager).replica_id
        if self._up_to_date is None:
            return self._ahead_in_quorum(own)
        if own not in self._up_to_date:
            return None
        return self._up_to_date[: self._up_to_date.index(own)]

    def _ahead_in_quorum(self, own: str) -> list[str] | None:
        position = self._manager.participating_rank()
        if position is None:
            return None
        if position == 0:
            return []
        # The quorum does not say which of the earlier members are up to date.
        members = list(self._manager.last_quorum.replica_ids)
        return members[: members.index(own)]
