"""A data loader with which a training step always trains the same examples, whichever replicas compute it.

batch_plan.py says which examples those are, and global_step.py computes and commits them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import torch

from slurm_ft.errors import UsageError
from slurm_ft.train.data.batch_plan import BatchPlan, is_positive_int
from slurm_ft.train.data.global_step import Examples, GlobalStep
from slurm_ft.train.data.micro_batches import MicroBatches, Order
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.runtime.shared_runs import warn_of_idle_jobs
from slurm_ft.train.state import datasets

if TYPE_CHECKING:
    from slurm_ft.train.replicas.optimizer.replicated import ReplicatedOptimizer

RESERVED_OPTIONS = frozenset({"sampler", "batch_sampler", "drop_last", "in_order", "generator"})
MORE_MICRO_BATCHES = "set the GlobalBatchLoader's global_batch_size, and lower its batch_size"


def _check_dataset(data: Any, batch_size: int) -> None:
    """Raises UsageError unless batches of this size can be drawn from `data` by index."""
    if isinstance(data, torch.utils.data.IterableDataset) or not hasattr(data, "__len__"):
        raise UsageError("GlobalBatchLoader needs a map-style dataset: for a stream, use slurm_ft.train.StreamLoader")
    if len(data) == 0 or not is_positive_int(batch_size):
        raise UsageError(f"cannot make batches of {batch_size!r} from {len(data)} examples: both must be positive")


class GlobalBatchLoader:
    """Yields this rank's micro-batches of one training step each time it is iterated.

    Run the forward and backward pass for each micro-batch, with its mean loss. If a replica fails, the iteration goes
    on with a share of that replica's micro-batches. When it ends, the gradients are the mean over the global batch::

        for step in optimizer.steps(total):
            for x, y in loader:
                loss_fn(model(x), y).backward()
            optimizer.step()

    The loader resets the gradients, and seeds the random number generators for each micro-batch. Do not read
    ahead of it: `optimizer.step()` refuses the gradient of a backward pass that has come after the loop.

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
        rank = info.rank if rank is None else rank
        ranks = info.ranks if ranks is None else ranks
        if not hasattr(optimizer, "sync"):
            raise UsageError("GlobalBatchLoader needs the ReplicatedOptimizer, not the optimizer that it wraps")
        _check_dataset(data, batch_size)
        if not 0 <= rank < ranks:
            raise UsageError(f"rank {rank} is not one of {ranks} ranks: pass both `rank` and `ranks`")
        if reserved := sorted(RESERVED_OPTIONS & options.keys()):
            raise UsageError(f"GlobalBatchLoader chooses the examples itself: remove {', '.join(reserved)}")
        self._sync = optimizer.sync
        self._sync.order.watch_backward()
        self._plan = BatchPlan(self._sync, batch_size, global_batch_size, rank, ranks, info)
        self._shown_size: int | None = None  # what the script has last read
        ordering = {"the loader's seed": str(seed), "the loader's shuffle": str(shuffle)}
        self._sync.state.loaders.add(datasets.describe(data, with_attributes=False) | ordering)
        order = Order(len(data), seed, shuffle)
        batches = MicroBatches(data, order, batch_size, seed, options)
        self._examples = Examples(order, batches, batch_size, seed)
        self._held: set[int] = set()  # see GlobalStep
        self._has_run_a_pass = False
        self.trained: list[int] = []
        if global_batch_size is not None:
            self._plan.count()  # raises if it cannot be divided

    @property
    def global_batch_size(self) -> int:
        """Examples per training step."""
        self._shown_size = self._plan.size()
        return self._shown_size

    def _check_shown_size(self) -> None:
        """Raises UsageError if the script has computed its number of steps from a size that the resume has changed.

        `optimizer.steps` resumes only after the script has computed its total, possibly from the default size.
        """
        if self._sync.loop_total is None:
            return
        if self._shown_size not in (None, self._plan.size()):
            raise UsageError(
                f"the script has read a global_batch_size of {self._shown_size} before the resume, but the training "
                f"continues with {self._plan.size()}",
                f"pass global_batch_size={self._plan.size()} to the GlobalBatchLoader",
            )

    def __iter__(self) -> Iterator[Any]:
        sync = self._sync
        if sync.is_concluded:  # the script skipped optimizer.step()
            sync.finish()
        sync.announce(global_batch=True)
        sync.current_step()  # applies a peer's small state before the first pass
        self._check_shown_size()
        if not self._has_run_a_pass:  # only a resume or a peer shows the default size
            warn_of_idle_jobs(self._plan.count(), MORE_MICRO_BATCHES)
        step = GlobalStep(sync, self._plan, self._examples, self._held)
        step.begin()
        self.trained = []

        share = self._plan.usual_share()
        needs_warm_up = not self._has_run_a_pass and (sync.manager.joining or not share)
        if needs_warm_up:
            share = range(1)  # compiles the model, and defines the variables of the script's loop
        yield from step.compute(share)
        if not torch.is_grad_enabled():
            raise UsageError(
                "gradients are disabled, but each loop over a GlobalBatchLoader is a training step: "
                "use a plain DataLoader for evaluation"
            )
        self._has_run_a_pass = True

        committed = yield from step.commit()
        self.trained = step.trained
        step.end(committed)
        sync.order.on_loader_end()
