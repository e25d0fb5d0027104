"""Which examples belong to a step's global batch, and to each rank's part of its micro-batches.

A *position* counts examples from the start of the training, over all epochs. Checkpoints store it, so the mapping from
micro-batches to positions must not change.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from slurm_ft.errors import UsageError
from slurm_ft.train.runtime.rank_info import RankInfo

if TYPE_CHECKING:
    from slurm_ft.train.replicas.optimizer.step import Step

KEY = "global batch"


def is_positive_int(value: object) -> bool:
    return isinstance(value, int) and value > 0


class BatchPlan:
    """Computes sizes and positions from the training's state, which a resume or a heal may replace at any time.

    Args:
        sync: Holds that state.
        batch_size: Examples per micro-batch and rank.
        requested_size: The script's `global_batch_size`, if it has passed one.
        rank: This rank's data parallel index within its replica.
        ranks: The data parallel size of a replica.
        info: Names this replica, and the number of replicas.
    """

    def __init__(
        self, sync: Step, batch_size: int, requested_size: int | None, rank: int, ranks: int, info: RankInfo
    ) -> None:
        self._sync = sync
        self._batch_size = batch_size
        self._requested_size = requested_size
        self._rank = rank
        self._ranks = ranks
        self._replicas = info.replicas
        self._member = info.replica
        self._members = info.replicas

    def set_quorum(self, member: int, members: int) -> None:
        """Records this replica's index in a new quorum, and that quorum's size."""
        self._member = member
        self._members = members

    def advance(self, start: int) -> None:
        """Stores the position behind the global batch that begins at `start`."""
        size = self.size()
        state = self._sync.state
        state.data = state.data | {KEY: {"position": start + size, "size": size}}

    def size(self) -> int:
        """Returns the examples per step: as requested, or else as in the last step, or else the default."""
        if self._requested_size is not None:
            return self._requested_size
        stored = self._sync.data().get(KEY, {})
        default = self._batch_size * self._ranks * self._replicas
        return int(stored.get("size", default))

    def count(self) -> int:
        """Returns the number of micro-batches that the replicas divide in each step."""
        size = self.size()
        unit = self._batch_size * self._ranks
        if not is_positive_int(size) or size % unit != 0:
            raise UsageError(
                f"the global batch of {size!r} cannot be divided among {self._ranks} ranks per replica in batches "
                f"of {self._batch_size}: set global_batch_size to a multiple of {unit}, or change batch_size"
            )
        return size // unit

    def start(self) -> int:
        """Returns the number of examples before the current step."""
        stored = self._sync.data().get(KEY)
        if stored:
            return int(stored["position"])
        return self._sync.current_step() * self.size()

    def offset(self, number: int) -> int:
        """Returns where this rank's part of micro-batch `number` begins within the global batch."""
        return (number * self._ranks + self._rank) * self._batch_size

    def usual_share(self) -> range:
        """Returns the micro-batches that this replica computes if the quorum stays the same."""
        return range(self._member, self.count(), self._members)

    def even_count(self) -> int:
        """Returns how many micro-batches even the least busy member of the quorum computes."""
        return self.count() // self._members

    def accumulates(self) -> bool:
        """Returns whether a replica computes several micro-batches per step even if none is absent."""
        return self.count() > self._replicas

    def forecast(self, numbers: Sequence[int]) -> Iterator[int]:
        """Yields the positions that this rank will load if the quorum stays the same, starting with `numbers`."""
        start = self.start()
        size = self.size()
        usual = self.usual_share()
        for number in numbers:
            yield start + self.offset(number)
        if not usual:
            return
        for later_start in itertools.count(start + size, size):
            for number in usual:
                yield later_start + self.offset(number)
