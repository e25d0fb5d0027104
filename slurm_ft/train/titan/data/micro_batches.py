"""The loader of `titan --constant-batch`."""

from __future__ import annotations

import logging
import pickle
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from slurm_ft.train.titan.backlog import Bookmark, Outlook, Place
from slurm_ft.train.titan.data.loader import ReplicaLoader
from slurm_ft.train.titan.data.readers import REPLAY_BATCHES, START, Batch

logger = logging.getLogger(__package__)


class _Step(NamedTuple):
    """The first batch of each micro-batch of a training step, and for each shard the index after its last batch."""

    firsts: list[Place]
    ends: list[int]


class MicroBatchLoader(ReplicaLoader):
    """Reads any of the micro-batches of the next global batch, for `--constant-batch`.

    The shards take turns to supply them. The state is that of a ReplicaLoader with one replica per shard, so the
    replica count of a job does not affect it, and each class can continue from the other's checkpoints.

    Attributes:
        configured_count: The micro-batches of a training step, or 0 for one per shard.
        batches_each: The loader's batches in a micro-batch: more than one in a pipeline.
        share: The micro-batches that this replica expects to compute.
    """

    _max_skip = REPLAY_BATCHES

    def __init__(self, build: Callable[[int, int], Any], name: str, replica: int, replicas: int) -> None:
        self.configured_count = 0
        self.batches_each = 1
        self._job_replica = replica
        self.share: set[int] = set()
        self._selected: deque[Place] = deque()
        super().__init__(build, name, 0, replicas)

    def configure(self, micro_batches: int, batches_each: int) -> None:
        self.configured_count = micro_batches
        self.batches_each = batches_each
        self.share = set(self.usual_share(self._job_replica))

    @property
    def micro_batches(self) -> int:
        return self.configured_count or len(self._layout.offsets)

    def usual_share(self, replica: int) -> range:
        """Returns the micro-batches of a replica while none is absent."""
        total = self.micro_batches
        return range(replica * total // self._replicas, (replica + 1) * total // self._replicas)

    def _replicas_for(self, shards: int) -> int:
        return shards  # each shard has its own position, whatever the job's replica count is

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self.share = set(self.usual_share(self._job_replica))
        if self.backlog:
            logger.warning("--constant-batch skips %d batches that absent replicas have left behind", len(self.backlog))

    def _level(self, offsets: list[int]) -> list[int]:
        return offsets  # it does not read the backlog

    def plan(self, members: Mapping[int, Outlook]) -> bool:
        """Returns whether the data has ended. There is no backlog, since each step trains all its micro-batches."""
        return any(outlook.end for outlook in members.values())

    def rewind(self) -> None:
        self.count = 0  # becomes 1 when the uncommitted step is complete
        offsets = self._layout.offsets
        self._starts = [offset + self._positions.of(shard).batches for shard, offset in enumerate(offsets)]

    def _step_from(self, starts: list[int]) -> _Step:
        """Returns the batches of the step that begins at these indexes of the shards."""
        ends = list(starts)
        firsts = []
        turn = sum(starts) // self.batches_each
        for shard in sorted((turn + later) % len(starts) for later in range(self.micro_batches)):
            firsts.append((shard, ends[shard]))
            ends[shard] += self.batches_each
        return _Step(firsts, ends)

    def _bookmark(self, shard: int) -> Bookmark:
        return self._positions.of(shard).bookmarks.get(shard, START)

    def select(self, number: int) -> None:
        """Makes the iterator return the batches of this micro-batch next."""
        shard, first = self._step_from(self._starts).firsts[number]
        self._selected = deque((shard, first + index) for index in range(self.batches_each))

    def __iter__(self) -> Iterator[Batch]:
        while (batch := self._read(*self._selected.popleft())) is not None:
            yield batch

    def find_end(self, batches: int) -> Place | None:
        """Reads this replica's share of another step, whatever `batches` is. Returns a missing batch, if any."""
        step = self._step_from(self._starts)
        if self.count:  # this step is complete, but not committed yet
            step = self._step_from(step.ends)
        for number in sorted(self.share or {0}):
            shard, first = step.firsts[number]
            last = first + self.batches_each - 1
            if self._read(shard, last) is None:
                return shard, last
        return None

    def position(self) -> bytes:
        """Ends the step, and returns the states of the loaders that have advanced in it."""
        self.count = 1
        ends = self._step_from(self._starts).ends
        return pickle.dumps({
            shard: reader.bookmark()
            for shard, reader in self._readers.items()
            if self._bookmark(shard)[0] < reader.read <= ends[shard]
        })  # fmt: skip

    def commit(self, positions: Mapping[int, bytes]) -> None:
        ends = self._step_from(self._starts).ends
        bookmarks = [self._bookmark(shard) for shard in range(len(ends))]
        for index, (replica, position) in enumerate(sorted(positions.items())):
            share = len(range(index, self.micro_batches, len(positions)))
            self.tokens[replica] += share * self.batches_each * self.batch_tokens
            for shard, bookmark in pickle.loads(position).items():
                bookmarks[shard] = max(bookmarks[shard], bookmark)
        for shard, offset in enumerate(self._layout.offsets):
            self._positions.store(shard, ends[shard] - offset, {shard: bookmarks[shard]})
            if shard in self._readers and self._readers[shard].read + REPLAY_BATCHES < self._starts[shard]:
                del self._readers[shard]  # its usual replica is back
        self.rewind()
