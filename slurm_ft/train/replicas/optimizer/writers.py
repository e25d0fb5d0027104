"""Orders the up-to-date members of a quorum as writers of a checkpoint."""

from __future__ import annotations

from collections.abc import Sequence

from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.replicas.optimizer.failed_writes import FailedWrites
from slurm_ft.train.replicas.optimizer.rows import NOT_UP_TO_DATE, Row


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
