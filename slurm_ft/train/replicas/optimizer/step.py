"""What ReplicatedOptimizer and its loaders know about the current training step.

sync_step.py takes a step together with other replicas, and plain_step.py takes it alone.
"""

from __future__ import annotations

import abc
import enum
from collections.abc import Sequence
from typing import Any

import torch

from slurm_ft.train.replicas.optimizer.ddp import DataParallelRanks
from slurm_ft.train.replicas.optimizer.gradient_order import GradientOrder
from slurm_ft.train.replicas.optimizer.metrics import Metrics
from slurm_ft.train.replicas.optimizer.missed_end import MissedEnd
from slurm_ft.train.replicas.optimizer.no_sync import SkippedSyncs
from slurm_ft.train.replicas.optimizer.preview import Preview
from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.replicas.optimizer.writers import FailedWrites
from slurm_ft.train.state.shards import State


class StepPhase(enum.Enum):
    """Where a rank is in the current training step."""

    COMPUTING = enum.auto()
    """It has not requested a quorum. A vote leads back here, because a GlobalBatchLoader retries a failed step."""
    REQUESTED = enum.auto()
    """From the quorum request to the vote. Peers may read the state, so it must not change except by a heal."""
    COMMITTED = enum.auto()
    FAILED = enum.auto()
    """In COMMITTED and FAILED, the script may clip the gradients until it calls the optimizer."""


class NonFiniteSource(enum.IntEnum):
    """Where the last vote found a non-finite gradient that no loss scale explains. Each implies those before it."""

    NOWHERE = 0
    IN_QUORUM = 1
    IN_REPLICA = 2
    IN_RANK = 3
    """This rank is to be blamed."""


class Step(abc.ABC):
    """A step is `join`, `reduce`, `vote` and `conclude`, then the optimizer's own step, and then `finish`.

    A GlobalBatchLoader makes the first four calls itself. Other loops leave them to `average`.

    Attributes:
        applies: Whether the optimizer is to apply the gradients.
        steady: Whether the members of the current quorum have committed the previous step together.
        jumped: Whether a heal has changed the step in this iteration of the script's loop.
        global_batch: Whether a GlobalBatchLoader runs the step.
        unscaled: Whether the script has called a GradScaler's `unscale_` in this step.
        stream: The StreamLoader, if there is one.
        loop_total: The argument of `optimizer.steps`, once the script has called that.
        is_seeded: Whether that loop seeds the global generators by the step.
        script_restores_data: Whether the script's data continues after a restart without one of our loaders.
    """

    def __init__(self, manager: Any, state: ReplicatedState, missed_end: MissedEnd) -> None:
        self.manager = manager
        self.state = state
        self.missed_end = missed_end
        self.ddp = DataParallelRanks(state.model)
        self.skipped_syncs = SkippedSyncs(state.model, self.ddp)
        self.order = GradientOrder(self)
        self.metrics = Metrics()
        self.failed_writes = FailedWrites()
        self.preview: Preview | None = None
        self.phase = StepPhase.COMPUTING
        self.nonfinite = NonFiniteSource.NOWHERE
        self.applies = False
        self.steady = False
        self.jumped = False
        self.global_batch = False
        self.unscaled = False
        self.stream: Any = None
        self.loop_total: int | None = None
        self.is_seeded = False
        self.script_restores_data = False

    @property
    def is_concluded(self) -> bool:
        """Whether the gradients of this step are final, and only the optimizer's step is missing."""
        return self.phase in (StepPhase.COMMITTED, StepPhase.FAILED)

    @property
    def is_skipped(self) -> bool:
        """Whether a rollback has left the data of this step out, so that it makes no update."""
        rollbacks = self.state.rollbacks
        return bool(rollbacks.all) and rollbacks.skips(self.current_step() + 1)

    def active_preview(self) -> Preview | None:
        """Returns the preview while it is ahead of this rank's state. Loading a checkpoint may overtake it."""
        if self.preview is not None and self.preview.step > self.manager.current_step():
            return self.preview
        return None

    def complete_preview(self) -> None:  # noqa: B027 (only a replica with peers has a preview)
        """Makes sure that the weights belong to `current_step`. This is a collective."""

    def begin_iteration(self) -> None:  # noqa: B027 (only a replica with peers pauses here)
        """Runs before each iteration of `optimizer.steps`, when the script has finished with the previous step."""

    def data(self) -> State:
        """Returns the loaders' positions at `current_step`."""
        preview = self.active_preview()
        return self.state.data if preview is None else preview.data

    def has_data_position(self) -> bool:
        """Returns whether a loader, or by its own word the script, continues the data after a restart."""
        has_loader = self.global_batch or self.stream is not None
        return has_loader or self.script_restores_data or self.state.has_data_position()

    def clear_gradients(self) -> None:
        """Discards this replica's work on the step."""
        self.metrics.discard()
        for parameter in self.state.optimized():
            parameter.grad = None

    def announce(self, global_batch: bool) -> None:
        """Records who runs this step."""
        self.global_batch = global_batch

    @abc.abstractmethod
    def current_step(self) -> int:
        """Returns the step that the script is to see. It advances only in `finish`, or by a heal."""

    @property
    @abc.abstractmethod
    def member(self) -> tuple[int, int]:
        """This replica's index in the quorum, and the quorum's size."""

    @property
    @abc.abstractmethod
    def failed(self) -> bool:
        """Whether this rank will vote against the step."""

    @property
    @abc.abstractmethod
    def batches(self) -> float:
        """How many gradients the quorum has summed."""

    @abc.abstractmethod
    def writers_ahead(self) -> list[str] | None:
        """Returns the replicas that come first as writers of a checkpoint, or None if this one must not write."""

    @abc.abstractmethod
    def expect_backward(self, last: bool = True) -> None:
        """Prepares for a backward pass, which may be the `last` one of the step."""

    @abc.abstractmethod
    def join(self) -> bool:
        """Waits for the other replicas. Returns whether this rank's gradients are still valid."""

    @abc.abstractmethod
    def reduce(self, batches: int, flags: torch.Tensor | None = None) -> list[float]:
        """Sums the gradients and `flags` across replicas, and returns the sum of `flags`.

        `batches` is the number of gradients that this replica has summed.
        """

    @abc.abstractmethod
    def broadcast(self, tensors: Sequence[torch.Tensor], is_source: bool) -> list[torch.Tensor]:
        """Returns the tensors of the one replica that is the source."""

    @abc.abstractmethod
    def vote(self) -> bool:
        """Returns whether the step commits. If so, the gradients are the average. Otherwise they are unchanged."""

    @abc.abstractmethod
    def conclude(self, committed: bool) -> None:
        """Hands the step back to the script, which goes on to clip and apply the gradients."""

    @abc.abstractmethod
    def average(self) -> None:
        """Runs the step up to `conclude`, for gradients of the script's own batches."""

    @abc.abstractmethod
    def check_averaged(self) -> None:
        """Raises UsageError if the optimizer is about to apply gradients that the other replicas lack."""

    def finish(self) -> None:
        """Ends the step after the optimizer has applied it, or the script has skipped that."""
        self.order.on_finish()
        self.phase = StepPhase.COMPUTING
        self.jumped = False
        self.unscaled = False
