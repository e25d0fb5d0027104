"""What both loaders of `titan` share: the committed positions, the token count, and their stored form."""

from __future__ import annotations

import abc
import logging
import pickle
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from slurm_ft.train.titan.backlog import Backlog, Bookmark, Outlook, Place
from slurm_ft.train.titan.data.positions import BatchTotals, Layout, Positions
from slurm_ft.train.titan.data.readers import REPLAY_BATCHES, START, Batch, ShardReaders

logger = logging.getLogger(__package__)

Source = tuple[Callable[[int, int], Any], str]
"""The `build` and `name` of a loader."""


class CommittedLoader:
    """The batches of one rank. `build(shard, shards)` returns the config's loader for a shard of the dataset `name`.

    A subclass decides which batches a training step gets, and how a commit moves the positions. Its constructor ends
    with `start_at`. All subclasses store the same state, so each can continue from the other's checkpoints.
    """

    count: int
    """How far this replica has trained, committed or not, in the subclass's unit. The kept state stores it."""
    sample: Batch = None
    """The batch that was read last."""
    batch_tokens = 0
    """The tokens of one batch in all data-parallel ranks of a replica."""

    def __init__(self, build: Callable[[int, int], Any], name: str, max_skip: int) -> None:
        self._readers = ShardReaders(build, max_skip)
        self._dataset_name = name
        self.sources: list[Source] = [(build, name)]
        """The loaders whose positions this one can continue. The last is the config's own."""
        self.tokens = Counter[int]()
        """What each replica has contributed to the model, in all jobs and from all datasets."""
        self.plan_start = (0, 0, 0)
        """The training step from which steps have their current size, the tokens planned until then, and that size."""

    # -- what a subclass decides

    @abc.abstractmethod
    def __iter__(self) -> Iterator[Batch]: ...

    @abc.abstractmethod
    def find_end(self, batches: int) -> Place | None:
        """Reads ahead for a step that usually has that many batches. Returns one that does not exist, if any."""

    @abc.abstractmethod
    def end_step(self) -> bytes:
        """Ends a training step that is about to be voted on. Returns this replica's position, for `commit`."""

    @abc.abstractmethod
    def commit(self, positions: Mapping[int, bytes]) -> None:
        """Records that the model contains the data of these replicas up to these positions."""

    @abc.abstractmethod
    def plan(self, members: Mapping[int, Outlook]) -> bool:
        """Prepares the steps after a commit by these members. Returns whether the data has ended."""

    @abc.abstractmethod
    def rewind(self) -> None:
        """Returns to the committed position, after the work since then was discarded."""

    @abc.abstractmethod
    def _bookmark(self, shard: int) -> Bookmark:
        """Returns the committed place from which a new reader of a shard can start."""

    @abc.abstractmethod
    def _replicas_for(self, shards: int) -> int:
        """Returns how many replicas have a position in data with that many shards."""

    @abc.abstractmethod
    def _moves_readers(self, pickles: list[bytes]) -> bool:
        """Returns whether these stored positions, in the current layout, are not where the readers are."""

    @abc.abstractmethod
    def _level(self, offsets: list[int]) -> list[int]:
        """Returns the offsets at which a new layout starts, given those up to which the shards were read."""

    # -- reading

    def _read(self, shard: int, index: int) -> Batch | None:
        known = (START, self._bookmark(shard), self.backlog.bookmarks.get(shard, START))
        start = max(bookmark for bookmark in known if bookmark[0] <= index)
        batch = self._readers.read(shard, index, len(self._layout.offsets), start)
        if batch is not None:
            self.sample = batch
        return batch

    def open(self) -> None:
        """Reads ahead, so that the next step does not wait for a shard to open. It also provides a `sample`."""
        if self.find_end(1) and self.sample is None:
            self._read(0, 0)
            self.close()

    def read_ahead(self, batches: int) -> None:
        """Reads the batches of the next step, unless they would displace those of this one, which may be repeated."""
        if 2 * batches <= REPLAY_BATCHES:
            self.find_end(batches)

    def close(self) -> None:
        self._readers.close_all()

    # -- the committed state

    def start_at(self, offsets: Sequence[int], bookmarks: Mapping[int, Bookmark] | None = None) -> None:
        """Starts all replicas after `offsets` batches of each shard.

        A shard without a bookmark skips them by reading.
        """
        layout = Layout(self._replicas_for(len(offsets)), tuple(offsets))
        self._positions = Positions.at_start(layout, bookmarks)
        self._readers.close_all()
        self.rewind()

    @property
    def backlog(self) -> Backlog:
        return self._positions.backlog

    @property
    def _layout(self) -> Layout:
        return self._positions.layout

    def use_config_loader(self) -> None:
        """Switches to the config's own loader.

        Call it before `start_at` for a checkpoint that does not name its loader, such as one of plain torchtitan.
        """
        self._readers.build, self._dataset_name = self.sources[-1]

    @property
    def may_run_dry(self) -> bool:
        """Whether a takeover may have left a replica without a batch, although the pass is not complete."""
        backlog = self.backlog
        had_takeover = bool(backlog or backlog.trained or backlog.missing)
        return had_takeover and not backlog.data_ended

    def totals(self) -> BatchTotals:
        return self._positions.totals()

    def planned_tokens(self, step: int) -> int:
        """Returns the tokens that a run without failures has after this training step."""
        since, before, step_tokens = self.plan_start
        return before + (step - since) * step_tokens

    def state_dict(self) -> dict[str, Any]:
        """Returns the committed positions. They are the same on all replicas."""
        return {
            "name": self._dataset_name,
            "offsets": list(self._layout.offsets),
            "positions": list(self._positions.pickles),
            "backlog": pickle.dumps(vars(self.backlog)),
            "tokens": pickle.dumps((self.tokens, self.plan_start)),
        }

    def load_token_count(self, state: Mapping[str, Any]) -> None:
        """Loads the part of a state that describes the model, and so still holds if the data starts anew."""
        if "tokens" in state:
            self.tokens, self.plan_start = pickle.loads(state["tokens"])

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continues from committed positions, which may be those of another replica count."""
        replicas = self._replicas_for(len(state["offsets"]))
        self.load_token_count(state)
        build, name = self._source_for(state["name"])
        if name != self._dataset_name:
            logger.info("the data continues with %s, which the checkpoint was trained with", name)
            self._readers.build, self._dataset_name = build, name
            self._readers.close_all()
        if state["name"] != self._dataset_name:
            logger.warning(
                "the dataset changed from %s to %s; reading it from the start", state["name"], self._dataset_name
            )
            self.start_at([0] * replicas)
            return
        layout = Layout(len(state["positions"]), tuple(state["offsets"]))
        pickles = list(state["positions"])
        if layout != self._layout or self._moves_readers(pickles):
            self._readers.close_all()
        backlog = Backlog(**pickle.loads(state["backlog"])) if "backlog" in state else Backlog()
        self._positions = Positions(layout, pickles, backlog)
        if layout.replicas != replicas:
            self._redistribute(replicas)
        self.rewind()

    def _source_for(self, stored_name: str) -> Source:
        """Returns the loader that a checkpoint names, or else that of a new run."""
        for build, name in self.sources:
            if name == stored_name:
                return build, name
        return self.sources[0]

    def _redistribute(self, replicas: int) -> None:
        """Converts the positions of another replica count to this job's.

        Each shard continues after the last batch that any replica has taken from it, or level with the other shards.
        The batches that this passes over go to the backlog.
        """
        old = self._layout
        offsets, newest = self._positions.frontier()
        offsets = self._level(offsets)
        self._positions.add_untrained_to_backlog(offsets)
        backlog = self.backlog
        backlog.divide(range(replicas), 1)
        logger.warning(
            "the replica count changed from %d to %d: continuing %d data shards, with %d batches left to catch up on",
            old.replicas, replicas, len(offsets), len(backlog),
        )  # fmt: skip
        self.start_at(offsets, newest)
        self._positions.backlog = backlog
