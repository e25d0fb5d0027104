"""One training step of a GlobalBatchLoader: computing micro-batches, and retrying until a quorum commits them."""

from __future__ import annotations

import contextlib
import itertools
import sys
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from slurm_ft.train.data.batch_plan import BatchPlan
from slurm_ft.train.data.micro_batches import MicroBatches, Order
from slurm_ft.train.patches.torch_internals import has_captured_cuda_graph
from slurm_ft.train.replicas.batch_division import MAX_REJECTIONS, Ability, MemberStatus
from slurm_ft.train.replicas.nonfinite import report_nonfinite
from slurm_ft.train.replicas.optimizer.cuda_graphs import copy_gradients
from slurm_ft.train.replicas.optimizer.step import NonFiniteSource
from slurm_ft.train.replicas.step_protocol import divide_batch
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.communication.collectives import replica
from slurm_ft.train.state.buffers import StepBuffers
from slurm_ft.train.state.rng import seed_all
from slurm_ft.train.state.shards import State

if TYPE_CHECKING:
    from slurm_ft.train.replicas.optimizer.step import Step


@dataclass(frozen=True)
class Examples:
    """The loader's data, which is the same in all steps."""

    order: Order
    batches: MicroBatches
    batch_size: int
    seed: int


class _NonFiniteTries:
    """Records the tries of a step that had a non-finite gradient, to tell bad data from a bad node."""

    def __init__(self) -> None:
        self.rejections = 0
        """How often any replica has had a non-finite gradient."""
        self.was_in_replica = False
        self.was_in_rank = False

    @property
    def has_bad_data(self) -> bool:
        """Whether the step is to get no update, because the retries gave non-finite gradients too."""
        return self.rejections >= MAX_REJECTIONS

    def record(self, source: NonFiniteSource) -> None:
        """Records where a failed try had a non-finite gradient, if it had one."""
        if source >= NonFiniteSource.IN_QUORUM:
            self.rejections += 1
        if source >= NonFiniteSource.IN_REPLICA:
            self.was_in_replica = True
        if source is NonFiniteSource.IN_RANK:
            self.was_in_rank = True

    def on_other_step(self) -> None:
        """Forgets the rejections after a heal to another step, which has other data."""
        self.rejections = 0


class _Division(Enum):
    """The outcome of dividing the micro-batches among the members of a new quorum."""

    DIVIDED = auto()
    FAILED = auto()
    """This try cannot commit, but a later one may."""
    HOPELESS = auto()
    """No member can compute the step, and this replica has itself jumped to another one."""


class GlobalStep:
    """This replica's work on one training step, over all its tries.

    Call `begin`, and then iterate over `compute` and `commit`. Both yield micro-batches to the script, which runs a
    forward and backward pass for each.

    `held` always has exactly the micro-batches that are in this replica's gradients. All steps of a loader share it,
    like the gradients, which a second iterator clears in the middle of the first one's step.

    Attributes:
        trained: The dataset indices that this rank has contributed, once the step has committed.
    """

    def __init__(self, sync: Step, plan: BatchPlan, examples: Examples, held: set[int]) -> None:
        self._sync = sync
        self._plan = plan
        self._examples = examples
        self._buffers = StepBuffers(sync.state.model)
        self._held = held
        self._nonfinite = _NonFiniteTries()
        self.trained: list[int] = []

    def begin(self) -> None:
        """Tells the optimizer that the loader's loop is running, and resets the gradients."""
        self._sync.state.buffers = self._buffers
        self._drop_gradients()

    def end(self, committed: bool) -> None:
        """Hands the step over to the optimizer, which applies the update if it has `committed`."""
        sync = self._sync
        sync.state.buffers = None
        # Equal in all ranks, or stochastic rounding and gradient noise would give DDP's ranks different weights.
        seed_all(self._examples.seed, "update", sync.current_step(), device=sync.state.device())
        sync.conclude(committed)

    def compute(self, numbers: Sequence[int]) -> Iterator[Any]:
        """Yields these micro-batches to the script, which runs a forward and backward pass for each."""
        # A larger share must not make this replica look like a straggler. The first passes are left out, because
        # the last one ends the measurement with its all-reduces.
        surplus = len(numbers) - self._plan.even_count()
        for done in range(len(numbers)):
            is_surplus = done < surplus
            with self._sync.manager.waiting() if is_surplus else contextlib.nullcontext():
                yield from self._compute_first(numbers[done:])

    def _compute_first(self, numbers: Sequence[int]) -> Iterator[Any]:
        """Yields the first of the micro-batches that this replica has yet to compute."""
        sync = self._sync
        buffers = self._buffers
        number = numbers[0]
        batch = self._examples.batches.load(self._plan.forecast(numbers))
        is_last = len(numbers) == 1
        position = self._plan.start() + self._plan.offset(number)
        seed_all(self._examples.seed, "compute", position, device=sync.state.device())
        # The copy is too expensive for every step of a script that accumulates, unless that has a graph.
        if len(self._held) == 1 and (not self._plan.accumulates() or has_captured_cuda_graph()):
            copy_gradients(sync.state.optimized())
        sync.expect_backward(is_last)
        with sync.skipped_syncs.micro_batch(is_last):
            yield batch
        self._held.add(number)
        if number == 0:  # see StepBuffers
            buffers.after = buffers.copy()
        buffers.assign(buffers.before)

    def commit(self) -> Generator[Any, None, bool]:
        """Retries the step until it commits, and yields the micro-batches that this replica takes over meanwhile.

        Returns False if it gives up, because all members are at another step, or the training is over.
        """
        sync = self._sync
        while True:
            self._join_quorum()
            start = self._plan.start()  # a heal may have moved it
            division = _Division.DIVIDED  # a steady quorum keeps its usual shares
            if not sync.steady:
                division = yield from self._take_over()
            buffers: State = {}
            if not self._nonfinite.has_bad_data and not sync.failed:
                buffers = self._reduce()
            if sync.vote():
                self._on_committed(start, buffers)
                return True
            if division is _Division.HOPELESS or sync.missed_end.is_known:
                return False
            self._prepare_retry()

    def _join_quorum(self) -> None:
        """Joins the next quorum. A heal discards this replica's gradients, and may take it to another step."""
        sync = self._sync
        step = sync.current_step()
        if not sync.join():
            self._drop_gradients()
        if sync.current_step() != step:
            self._nonfinite.on_other_step()
        self._plan.set_quorum(*sync.member)

    def _take_over(self) -> Generator[Any, None, _Division]:
        """Divides the micro-batches among the members of a new quorum, and computes those that this replica lacks."""
        sync = self._sync
        own = MemberStatus(self._ability(), frozenset(self._held))
        count = self._plan.count()
        division = divide_batch(sync.manager, replica(), sync.state.device(), own, count, self._nonfinite.rejections)
        if division is None:
            return _Division.FAILED
        share = division.share
        self._nonfinite.rejections = division.rejections  # so that all members judge the data alike
        if share is None:
            return _Division.HOPELESS if sync.jumped else _Division.FAILED
        if not self._held <= share:
            self._drop_gradients()
        if not self._nonfinite.has_bad_data:
            yield from self.compute(sorted(share - self._held))
        return _Division.DIVIDED

    def _ability(self) -> Ability:
        if self._sync.jumped:
            return Ability.UNABLE
        if self._nonfinite.was_in_replica:
            return Ability.LAST_RESORT
        return Ability.ABLE

    def _reduce(self) -> State:
        """Sums the gradients, and returns the buffers that the step's first micro-batch has changed."""
        sync = self._sync
        buffers = self._buffers
        device = self._sync.state.device()
        changed = sync.reduce(len(self._held), flags=buffers.changed(device))
        if not sync.failed and sync.batches != self._plan.count():
            sync.manager.reject("the global batch is incomplete")
        names = [] if sync.failed else list(itertools.compress(buffers.after, changed))
        values = sync.broadcast([buffers.after[name] for name in names], is_source=0 in self._held)
        return dict(zip(names, values, strict=True))

    def _prepare_retry(self) -> None:
        """Reports the retry, and discards this replica's gradients if they are not finite."""
        progress.report_retry()
        source = self._sync.nonfinite
        self._nonfinite.record(source)
        if source >= NonFiniteSource.IN_REPLICA:
            self._drop_gradients()

    def _drop_gradients(self) -> None:
        """Discards this replica's gradients, and what their micro-batches have made of the buffers."""
        self._held.clear()
        self._buffers.after = self._buffers.before
        self._sync.clear_gradients()

    def _on_committed(self, start: int, buffers: State) -> None:
        """Advances the position behind the global batch that begins at `start`, and applies the step's `buffers`."""
        sync = self._sync
        self._plan.advance(start)
        if self._nonfinite.has_bad_data:
            self._report_skipped()
            return
        if sync.is_skipped:  # the buffers stay as they were
            return
        if self._nonfinite.was_in_rank:  # the same data gave a finite gradient on a retry, so the node is at fault
            report_nonfinite(sync.current_step())
        self._buffers.assign(buffers)
        sync.ddp.broadcast_buffers(list(self._buffers.live().values()))
        for number in sorted(self._held):
            self.trained += self._examples.order.indices(start + self._plan.offset(number), self._examples.batch_size)

    def _report_skipped(self) -> None:
        step = self._sync.current_step()
        progress.report_exact_data(skipped_step=step)
        message = f"step {step} gets no update: its global batch gave a non-finite gradient {MAX_REJECTIONS} times"
        print(f"slurm-ft: warning: {message}", file=sys.stderr, flush=True)
