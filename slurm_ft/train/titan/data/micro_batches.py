"""The loader of `titan --constant-batch`."""

from __future__ import annotations

import logging
import pickle
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from slurm_ft.train.titan.backlog import Bookmark, Outlook, Place
from slurm_ft.train.titan.data.committed import CommittedLoader
from slurm_ft.train.titan.data.readers import REPLAY_BATCHES, START, Batch

logger = logging.getLogger(__package__)


class _Step(NamedTuple):
    """The first batch of each micro-batch of a training step, and for each shard the index after its last batch."""

    firsts: list[Place]
    ends: list[int]


class MicroBatchLoader(CommittedLoader):
    """Reads any of the micro-batches of the next global batch, for `--constant-batch`.

    The shards take turns to supply them. The state is that of a ReplicaLoader with one replica per shard, so the
    replica count of a job does not affect it, and each class can continue from the other's checkpoints.

    Attributes:
        configured_count: The micro-batches of a training step, or 0 for one per shard.
        batches_each: The loader's batches in a micro-batch: more than one in a pipeline.
    """

    def __init__(self, build: Callable[[int, int], Any], name: str, replica: int, replicas: int) -> None:
        super().__init__(build, name, max_skip=REPLAY_BATCHES)
        self.configured_count = 0
        self.batches_each = 1
        self._replica = replica
        self._replicas = replicas
        self._share: frozenset[int] = frozenset()
        self._selected: deque[Place] = deque()  # the batches that the iterator returns next
        self._starts: list[int] = []  # for each shard, the index at which the uncommitted step begins
        self._is_step_complete = False  # whether that step only waits for its commit
        self.start_at([0] * replicas)

    def configure(self, micro_batches: int, batches_each: int) -> None:
        self.configured_count = micro_batches
        self.batches_each = batches_each
        self.expect(self.usual_share(self._replica))

    # -- the micro-batches of a step

    @property
    def micro_batches(self) -> int:
        return self.configured_count or len(self._layout.offsets)

    def usual_share(self, replica: int) -> range:
        """Returns the micro-batches of a replica while none is absent."""
        total = self.micro_batches
        return range(replica * total // self._replicas, (replica + 1) * total // self._replicas)

    @property
    def share(self) -> frozenset[int]:
        """The micro-batches that this replica expects to compute."""
        return self._share

    def expect(self, share: Iterable[int]) -> None:
        """Sets the micro-batches that `find_end` reads ahead."""
        self._share = frozenset(share)

    def _step_from(self, starts: list[int]) -> _Step:
        """Returns the batches of the step that begins at these indexes of the shards."""
        ends = list(starts)
        firsts = []
        turn = sum(starts) // self.batches_each
        for shard in sorted((turn + later) % len(starts) for later in range(self.micro_batches)):
            firsts.append((shard, ends[shard]))
            ends[shard] += self.batches_each
        return _Step(firsts, ends)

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
        if self._is_step_complete:
            step = self._step_from(step.ends)
        for number in sorted(self._share or {0}):
            shard, first = step.firsts[number]
            last = first + self.batches_each - 1
            if self._read(shard, last) is None:
                return shard, last
        return None

    # -- committing a step

    def end_step(self) -> bytes:
        """Ends the step, and returns the states of the loaders that have advanced in it."""
        self._is_step_complete = True
        ends = self._step_from(self._starts).ends
        progress = self._readers.progress()
        advanced = {shard for shard, read in progress.items() if self._bookmark(shard)[0] < read <= ends[shard]}
        return pickle.dumps(self._readers.bookmarks(advanced))

    def commit(self, positions: Mapping[int, bytes]) -> None:
        ends = self._step_from(self._starts).ends
        bookmarks = [self._bookmark(shard) for shard in range(len(ends))]
        for index, (replica, position) in enumerate(sorted(positions.items())):
            share = len(range(index, self.micro_batches, len(positions)))
            self.tokens[replica] += share * self.batches_each * self.batch_tokens
            for shard, bookmark in pickle.loads(position).items():
                bookmarks[shard] = max(bookmarks[shard], bookmark)
        progress = self._readers.progress()
        for shard, offset in enumerate(self._layout.offsets):
            self._positions.store(shard, ends[shard] - offset, {shard: bookmarks[shard]})
            if shard in progress and progress[shard] + REPLAY_BATCHES < self._starts[shard]:
                self._readers.close(shard)  # its usual replica is back
        self.rewind()

    def plan(self, members: Mapping[int, Outlook]) -> bool:
        """Returns whether the data has ended. There is no backlog, since each step trains all its micro-batches."""
        return any(outlook.end for outlook in members.values())

    def rewind(self) -> None:
        self._is_step_complete = False
        offsets = self._layout.offsets
        self._starts = [offset + self._positions.of(shard).batches for shard, offset in enumerate(offsets)]

    # -- the stored state

    @property
    def count(self) -> int:
        """The complete steps since the last commit: 0 or 1."""
        return int(self._is_step_complete)

    @count.setter
    def count(self, steps: int) -> None:
        self._is_step_complete = bool(steps)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self.expect(self.usual_share(self._replica))
        if self.backlog:
            logger.warning("--constant-batch skips %d batches that absent replicas have left behind", len(self.backlog))

    def _bookmark(self, shard: int) -> Bookmark:
        return self._positions.of(shard).bookmarks.get(shard, START)

    def _replicas_for(self, shards: int) -> int:
        return shards  # each shard has its own position, whatever the job's replica count is

    def _moves_readers(self, pickles: list[bytes]) -> bool:
        return pickles[0] != self._positions.pickles[0]  # the shards take turns, so the first stands for all

    def _level(self, offsets: list[int]) -> list[int]:
        return offsets  # it does not read the backlog
