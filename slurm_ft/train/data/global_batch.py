"""A data loader with which a training step always trains the same examples, whichever replicas compute it."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import torch

from slurm_ft.errors import UsageError
from slurm_ft.train.data.micro_batches import MicroBatches, Order
from slurm_ft.train.replicas.batch_division import MAX_REJECTIONS, Ability, MemberStatus, assign
from slurm_ft.train.replicas.collectives import failed_in_any_rank, gather_rows
from slurm_ft.train.replicas.nonfinite import report_nonfinite
from slurm_ft.train.replicas.optimizer.step import NonFiniteSource
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.communication.collectives import replica
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.state import datasets
from slurm_ft.train.state.buffers import StepBuffers
from slurm_ft.train.state.rng import seed_all
from slurm_ft.train.state.shards import State

if TYPE_CHECKING:
    from slurm_ft.train.replicas.optimizer.replicated import ReplicatedOptimizer

KEY = "global batch"
RESERVED_OPTIONS = frozenset({"sampler", "batch_sampler", "drop_last", "in_order", "generator"})


def _check_dataset(data: Any, batch_size: int) -> None:
    """Raises UsageError unless batches of this size can be drawn from `data` by index."""
    if isinstance(data, torch.utils.data.IterableDataset) or not hasattr(data, "__len__"):
        raise UsageError("GlobalBatchLoader needs a map-style dataset: for a stream, use slurm_ft.train.StreamLoader")
    if len(data) == 0 or not _is_positive_int(batch_size):
        raise UsageError(f"cannot make batches of {batch_size!r} from {len(data)} examples: both must be positive")


def _is_positive_int(value: object) -> bool:
    return isinstance(value, int) and value > 0


@dataclass
class _StepWork:
    """What this replica has done in the current training step, over all its tries."""

    held: set[int] = field(default_factory=set)
    """The numbers of the micro-batches that are in its gradients."""
    rejections: int = 0
    """How often any replica has had a non-finite gradient."""
    was_nonfinite_in_replica: bool = False
    was_nonfinite_in_rank: bool = False

    @property
    def has_bad_data(self) -> bool:
        """Whether the step is to get no update, because the retries gave non-finite gradients too."""
        return self.rejections >= MAX_REJECTIONS


class GlobalBatchLoader:
    """Yields this rank's micro-batches of one training step each time it is iterated.

    Run the forward and backward pass for each micro-batch, with its mean loss. If a replica fails, the iteration goes
    on with a share of that replica's micro-batches. When it ends, the gradients are the mean over the global batch::

        for step in optimizer.steps(total):
            for x, y in loader:
                loss_fn(model(x), y).backward()
            optimizer.step()

    The loader resets the gradients, and seeds the random number generators for each micro-batch.

    It also handles DDP's `no_sync`, and keeps the gradients computed so far when a replica fails. Each epoch trains
    every example exactly once, and a batch may span two epochs. If you resume with another `global_batch_size`, the
    data continues at the same example. Shuffling takes 8 bytes per example in the first epoch, and 16 afterward.

    Args:
        data: A map-style dataset.
        batch_size: Examples per micro-batch.
        optimizer: The ReplicatedOptimizer.
        global_batch_size: Examples per training step: a multiple of `batch_size` times `ranks`. Defaults to one
            micro-batch for each rank of each replica at step 0, and then stays the same after a resume.
        seed: The seed for shuffling, dropout and augmentation. It must be equal in all ranks.
        shuffle: Whether each epoch has a new random order.
        rank: This rank's data parallel index within its replica. Defaults to its rank.
        ranks: The data parallel size of a replica. Defaults to its world size.
        **options: Passed to the DataLoader, such as `num_workers`, `pin_memory` and `collate_fn`.

    Attributes:
        trained: The dataset indices that this rank contributed to the last step, without discarded micro-batches.

    Raises:
        UsageError: The dataset has no indices, or the sizes or options are invalid.
    """

    def __init__(
        self,
        data: Any,
        batch_size: int,
        optimizer: ReplicatedOptimizer,
        global_batch_size: int | None = None,
        *,
        seed: int = 0,
        shuffle: bool = True,
        rank: int | None = None,
        ranks: int | None = None,
        **options: Any,
    ) -> None:
        info = RankInfo.from_environ().in_group()
        self._rank = info.rank if rank is None else rank
        self._ranks = info.ranks if ranks is None else ranks
        if not hasattr(optimizer, "sync"):
            raise UsageError("GlobalBatchLoader needs the ReplicatedOptimizer, not the optimizer that it wraps")
        _check_dataset(data, batch_size)
        if not 0 <= self._rank < self._ranks:
            raise UsageError(f"rank {self._rank} is not one of {self._ranks} ranks: pass both `rank` and `ranks`")
        if reserved := sorted(RESERVED_OPTIONS & options.keys()):
            raise UsageError(f"GlobalBatchLoader chooses the examples itself: remove {', '.join(reserved)}")
        self._sync = optimizer.sync
        self._batch_size = batch_size
        self._requested_size = global_batch_size
        self._shown_size: int | None = None  # what the script has last read
        self._seed = seed
        self._replicas = info.replicas
        self._member = info.replica, self._replicas  # this replica's index in the last quorum, and that quorum's size
        order = {"the loader's seed": str(seed), "the loader's shuffle": str(shuffle)}
        self._sync.state.loaders.add(datasets.describe(data, with_attributes=False) | order)
        self._order = Order(len(data), seed, shuffle)
        self._batches = MicroBatches(data, self._order, batch_size, seed, options)
        self._work = _StepWork()
        self._has_run_a_pass = False
        self.trained: list[int] = []
        if global_batch_size is not None:
            self._count()  # raises if it cannot be divided

    @property
    def global_batch_size(self) -> int:
        """Examples per training step."""
        self._shown_size = self._size()
        return self._shown_size

    def _check_shown_size(self) -> None:
        """Raises UsageError if the script has computed its number of steps from a size that the resume has changed.

        `optimizer.steps` resumes only after the script has computed its total, possibly from the default size.
        """
        if self._sync.loop_total is None:
            return
        if self._shown_size not in (None, self._size()):
            raise UsageError(
                f"the script has read a global_batch_size of {self._shown_size} before the resume, but the training "
                f"continues with {self._size()}",
                f"pass global_batch_size={self._size()} to the GlobalBatchLoader",
            )

    def _size(self) -> int:
        """Returns the examples per step: as requested, or else as in the last step, or else the default."""
        if self._requested_size is not None:
            return self._requested_size
        stored = self._sync.data().get(KEY, {})
        default = self._batch_size * self._ranks * self._replicas
        return int(stored.get("size", default))

    def _count(self) -> int:
        """Returns the number of micro-batches that the replicas divide in each step."""
        size = self._size()
        unit = self._batch_size * self._ranks
        if not _is_positive_int(size) or size % unit != 0:
            raise UsageError(
                f"the global batch of {size!r} cannot be divided among {self._ranks} ranks per replica in batches "
                f"of {self._batch_size}: set global_batch_size to a multiple of {unit}, or change batch_size"
            )
        return size // unit

    def _start(self) -> int:
        """Returns the number of examples before the current step."""
        stored = self._sync.data().get(KEY)
        if stored:
            return int(stored["position"])
        return self._sync.current_step() * self._size()

    def _offset(self, number: int) -> int:
        """Returns where this rank's part of micro-batch `number` begins within the global batch."""
        return (number * self._ranks + self._rank) * self._batch_size

    def _usual_share(self) -> range:
        """Returns the micro-batches that this replica computes if the quorum stays the same."""
        index, members = self._member
        return range(index, self._count(), members)

    def _forecast(self, numbers: Sequence[int]) -> Iterator[int]:
        """Yields the positions that this rank will load if the quorum stays the same, starting with `numbers`."""
        start = self._start()
        size = self._size()
        usual = self._usual_share()
        for number in numbers:
            yield start + self._offset(number)
        if not usual:
            return
        for later_start in itertools.count(start + size, size):
            for number in usual:
                yield later_start + self._offset(number)

    def __iter__(self) -> Iterator[Any]:
        sync = self._sync
        if sync.is_concluded:  # the script skipped optimizer.step()
            sync.finish()
        sync.announce(global_batch=True)
        sync.current_step()  # applies a peer's small state before the first pass
        self._check_shown_size()
        self._buffers = StepBuffers(sync.state.model)
        sync.state.buffers = self._buffers
        self._work = _StepWork()
        self._drop()
        self.trained = []

        share = self._usual_share()
        needs_warm_up = not self._has_run_a_pass and (sync.manager.joining or not share)
        if needs_warm_up:
            share = range(1)  # compiles the model, and defines the variables of the script's loop
        yield from self._compute(share)
        if not torch.is_grad_enabled():
            raise UsageError(
                "gradients are disabled, but each loop over a GlobalBatchLoader is a training step: "
                "use a plain DataLoader for evaluation"
            )
        self._has_run_a_pass = True

        committed = yield from self._commit()
        sync.state.buffers = None
        # Equal in all ranks, or stochastic rounding and gradient noise would give DDP's ranks different weights.
        seed_all(self._seed, "update", sync.current_step(), device=sync.state.device())
        sync.conclude(committed)

    def _drop(self) -> None:
        """Discards this replica's gradients. `_work.held` must always list exactly what is in them."""
        self._work.held = set()
        self._buffers.after = self._buffers.before
        self._sync.clear_gradients()

    def _compute(self, numbers: Sequence[int]) -> Iterator[Any]:
        """Yields these micro-batches to the script, which runs a forward and backward pass for each."""
        sync = self._sync
        buffers = self._buffers
        for done, number in enumerate(numbers):
            batch = self._batches.load(self._forecast(numbers[done:]))
            is_last = number == numbers[-1]
            seed_all(self._seed, "compute", self._start() + self._offset(number), device=sync.state.device())
            sync.expect_backward(is_last)
            with sync.skipped_syncs.micro_batch(is_last):
                yield batch
            self._work.held.add(number)
            if number == 0:  # see StepBuffers
                buffers.after = buffers.copy()
            buffers.assign(buffers.before)

    def _commit(self) -> Generator[Any, None, bool]:
        """Retries the step until it commits, and yields the micro-batches that this replica takes over meanwhile.

        Returns False if it gives up, because all members are at another step, or the training is over.
        """
        sync = self._sync
        while True:
            self._join_quorum()
            start = self._start()  # a heal may have moved it
            can_retry = True
            if not sync.steady:
                can_retry = yield from self._take_over()
            buffers: State = {}
            if not self._work.has_bad_data and not sync.failed:
                buffers = self._reduce()
            if sync.vote():
                self._on_committed(start, buffers)
                return True
            if not can_retry or sync.missed_end.is_known:
                return False
            self._prepare_retry()

    def _join_quorum(self) -> None:
        """Joins the next quorum. A heal discards this replica's gradients, and may take it to another step."""
        sync = self._sync
        step = sync.current_step()
        if not sync.join():
            self._drop()
        if sync.current_step() != step:
            self._work.rejections = 0
        self._member = sync.member

    def _prepare_retry(self) -> None:
        """Reports the retry, and records where the failed try had a non-finite gradient, if it had one."""
        progress.report_retry()
        source = self._sync.nonfinite
        if source >= NonFiniteSource.IN_QUORUM:
            self._work.rejections += 1
        if source is NonFiniteSource.IN_RANK:
            self._work.was_nonfinite_in_rank = True
        if source >= NonFiniteSource.IN_REPLICA:
            self._work.was_nonfinite_in_replica = True
            self._drop()

    def _on_committed(self, start: int, buffers: State) -> None:
        """Advances the position behind the global batch that begins at `start`, and applies the step's `buffers`."""
        sync = self._sync
        size = self._size()
        sync.state.data = sync.state.data | {KEY: {"position": start + size, "size": size}}
        if self._work.has_bad_data:
            self._report_skipped()
            return
        if self._work.was_nonfinite_in_rank:  # the same data gave a finite gradient on a retry, so the node is at fault
            report_nonfinite(sync.current_step())
        self._buffers.assign(buffers)
        sync.ddp.broadcast_buffers(list(self._buffers.live().values()))
        for number in sorted(self._work.held):
            self.trained += self._order.indices(start + self._offset(number), self._batch_size)

    def _report_skipped(self) -> None:
        step = self._sync.current_step()
        progress.report_exact_data(skipped_step=step)
        message = f"step {step} gets no update: its global batch gave a non-finite gradient {MAX_REJECTIONS} times"
        print(f"slurm-ft: warning: {message}", file=sys.stderr, flush=True)

    def _ability(self) -> Ability:
        if self._sync.jumped:
            return Ability.UNABLE
        if self._work.was_nonfinite_in_replica:
            return Ability.LAST_RESORT
        return Ability.ABLE

    def _take_over(self) -> Generator[Any, None, bool]:
        """Computes a share of the micro-batches that a new quorum lacks. Returns False if nobody can."""
        sync = self._sync
        work = self._work
        count = self._count()
        own = MemberStatus(self._ability(), frozenset(work.held))
        rows = gather_rows(sync.manager, [work.rejections, *own.row(count)], sync.state.device())
        if failed_in_any_rank(sync.manager, replica()):
            return True
        work.rejections = max(int(row[0]) for row in rows)
        shares = assign([MemberStatus.from_row(row[1:]) for row in rows], count)
        if shares is None:
            sync.manager.reject("no replica is ready to compute this step")
            return not sync.jumped
        index, _ = self._member
        share = shares[index]
        if not work.held <= share:
            self._drop()
        if not work.has_bad_data:
            yield from self._compute(sorted(share - work.held))
        return True

    def _reduce(self) -> State:
        """Sums the gradients, and returns the buffers that the step's first micro-batch has changed."""
        sync = self._sync
        buffers = self._buffers
        device = self._sync.state.device()
        changed = sync.reduce(len(self._work.held), flags=buffers.changed(device))
        if not sync.failed and sync.batches != self._count():
            sync.manager.reject("the global batch is incomplete")
        names = [] if sync.failed else list(itertools.compress(buffers.after, changed))
        values = sync.broadcast([buffers.after[name] for name in names], is_source=0 in self._work.held)
        return dict(zip(names, values, strict=True))
