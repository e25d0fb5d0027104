"""Splits torchtitan's train_step() into its passes and its update, without copying its code.

`compute` calls it and leaves after the last backward pass. `update` calls it again, and skips the passes. In between,
the caller can reduce or reject the gradient before torchtitan clips it, or fails on a loss that is not finite.
It can also `clip` ahead of the update, which repeats the call that the last update has made.
"""

from __future__ import annotations

import abc
import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.wrapping import wrap

Prepare = Callable[[dict[str, Any]], None]
"""Runs just before the passes, and may change the arguments of the engine's forward_backward()."""


class _PassesDone(Exception):
    """Leaves train_step() after its last backward pass."""


@dataclass
class _Metrics:
    """What the passes in the current gradient have returned, for torchtitan's log."""

    results: list[Any] = field(default_factory=list)
    are_usable: bool = True  # a `Prepare` may change what they are divided by


class _Call(abc.ABC):
    """One call of the stock train_step(), whose passes it takes over.

    torchtitan zeroes the gradients and resets its metrics before the passes. A call that `continues` the work of an
    earlier one skips both.
    """

    def __init__(self, passes: int, continues: bool) -> None:
        self.passes = passes
        self.skips_zeroing = continues

    @abc.abstractmethod
    def run_passes(self, original: Any, batch: dict[str, Any]) -> Any:
        """Takes the place of the engine's forward_backward(), which is `original`."""


class _ComputeCall(_Call):
    """Runs the passes, keeps their loss and their result, and leaves before the update."""

    def __init__(self, passes: int, continues: bool, prepare: Prepare | None, metrics: _Metrics) -> None:
        super().__init__(passes, continues)
        self._prepare = prepare
        self._metrics = metrics
        self.loss: torch.Tensor | None = None

    def run_passes(self, original: Any, batch: dict[str, Any]) -> Any:
        if self._prepare is not None:
            self._prepare(batch)
        result = original(**batch)
        self._metrics.results.append(result)
        loss = result.loss.detach()
        if isinstance(loss, DTensor):
            loss = loss.to_local()
        self.loss = loss.sum()
        raise _PassesDone


class _UpdateCall(_Call):
    """Computes nothing, and gives torchtitan the loss of all earlier calls."""

    def __init__(self, passes: int, trainer: Any, loss: torch.Tensor, metrics: _Metrics) -> None:
        super().__init__(passes, continues=True)
        self._owner = trainer
        self._loss = loss
        self._metrics = metrics

    def run_passes(self, original: Any, batch: dict[str, Any]) -> Any:
        self.skips_zeroing = False  # the metrics are reset after the log
        metrics = self._metrics
        return upstream.pass_result(self._owner, self._loss, metrics.results, has_metrics=metrics.are_usable)


class _EarlyClipping:
    """Clips ahead of the update. Only train_step() knows the arguments, so it repeats the call of the last update."""

    def __init__(self) -> None:
        self._last_call: Callable[[], torch.Tensor] | None = None
        self._norm: torch.Tensor | None = None  # of this step's gradient, if it is clipped already

    def begin_step(self) -> None:
        self._norm = None

    def clip_now(self) -> None:
        if self._last_call is not None:
            self._norm = self._last_call()

    def clip_in_update(self, original: Any, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Takes the place of torchtitan's clipping, which is `original`. Returns the gradient's norm."""
        self._last_call = partial(original, *args, **kwargs)
        if self._norm is not None:
            return self._norm
        return self._last_call()


class SplitStep:
    """`train_step` is the stock method of `trainer`. The caller zeroes the gradients, and then calls `forget_passes`.

    A training step is `begin`, any number of `compute`, optionally `clip`, and `update`.
    """

    def __init__(self, trainer: Any, train_step: Callable[[Iterator[Any]], None]) -> None:
        self._trainer = trainer
        self._train_step = train_step
        self._clipping = _EarlyClipping()
        self._metrics = _Metrics()
        self._batches: list[Any] = []  # of this step's last `compute`; train_step() reads them again in the update
        self._active: _Call | None = None
        with applying("split_step"):
            wrap("split_step", trainer.engine, "forward_backward")(self._forward_backward)
            wrap("split_step", trainer.engine.optim.optimizers, "zero_grad")(self._zero_unless_skipped)
            wrap("split_step", trainer.metrics_processor, "reset")(self._zero_unless_skipped)

    def begin(self) -> None:
        self._batches = []
        self._clipping.begin_step()

    def forget_passes(self) -> None:
        """Keeps the metrics of a discarded gradient out of the log."""
        self._metrics = _Metrics()

    def compute(self, batches: Iterator[Any], passes: int, prepare: Prepare | None) -> torch.Tensor:
        """Accumulates the gradients of `passes` passes. Returns this rank's part of their loss."""
        has_computed = bool(self._batches)
        self._batches = []
        self._metrics.are_usable = prepare is None
        call = _ComputeCall(passes, has_computed, prepare, self._metrics)
        with contextlib.suppress(_PassesDone):
            self._run(call, map(self._record, batches))
        assert call.loss is not None, "train_step() has not called forward_backward()"
        return call.loss

    def clip(self) -> None:
        """Clips the gradients now, if it knows how. Otherwise `update` does."""
        self._clipping.clip_now()

    def update(self, loss: torch.Tensor, sample: Any) -> None:
        """Clips the gradients, steps the optimizers and logs. `sample` is any batch, for a step without passes."""
        trainer = self._trainer
        per_pass = trainer.num_pp_microbatches
        batches = self._batches if self._batches else [sample] * per_pass
        call = _UpdateCall(len(batches) // per_pass, trainer, loss, self._metrics)
        loading_times = trainer.metrics_processor.data_loading_times
        if not loading_times:  # torchtitan divides by their number
            loading_times.append(0.0)
        with upstream.around_clipping(trainer, self._clipping.clip_in_update):
            self._run(call, iter(batches))

    def _record(self, batch: Any) -> Any:
        self._batches.append(batch)
        return batch

    def _run(self, call: _Call, batches: Iterator[Any]) -> None:
        """Calls the stock train_step(), while the two wrappers below consult `call`."""
        trainer = self._trainer
        configured = trainer.gradient_accumulation_steps
        trainer.gradient_accumulation_steps = call.passes
        self._active = call
        try:
            self._train_step(batches)
        finally:
            trainer.gradient_accumulation_steps = configured
            self._active = None

    def _forward_backward(self, original: Any, **batch: Any) -> Any:
        if self._active is None:
            return original(**batch)
        return self._active.run_passes(original, batch)

    def _zero_unless_skipped(self, original: Any, *args: Any, **kwargs: Any) -> None:
        if self._active is None or not self._active.skips_zeroing:
            original(*args, **kwargs)
