"""Splits torchtitan's train_step() into its passes and its update, without copying its code.

`compute` calls it and leaves after the last backward pass. `update` calls it again, and skips the passes. In between,
the caller can reduce or reject the gradient before torchtitan clips it, or fails on a loss that is not finite.
It can also `clip` ahead of the update, which repeats the call that the last update has made.
"""

from __future__ import annotations

import abc
import contextlib
import itertools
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
"""Runs just before a pass, and may change the arguments of forward_backward_step()."""


class _PassesDone(Exception):
    """Leaves train_step() after its last backward pass."""


@dataclass
class _Metrics:
    """What the passes in the current gradient have returned, for torchtitan's log."""

    results: list[Any] = field(default_factory=list)
    are_usable: bool = True  # a `Prepare` may change what they are divided by


class _Call(abc.ABC):
    """One call of the stock train_step(), whose passes it takes over.

    torchtitan zeroes the gradients and resets its metrics before its first pass, or as a part of it. A call that
    `continues` the work of an earlier one skips both.
    """

    def __init__(self, passes: int, continues: bool) -> None:
        self.passes = passes
        self._continues = continues
        self._has_passed = False

    @property
    def skips_zeroing(self) -> bool:
        return self._continues and not self._has_passed

    def on_pass(self, original: Any, batch: dict[str, Any]) -> Any:
        """Takes the place of forward_backward_step(), which is `original`."""
        result = self._run_pass(original, batch)
        self._has_passed = True
        return result

    @abc.abstractmethod
    def _run_pass(self, original: Any, batch: dict[str, Any]) -> Any: ...


class _ComputeCall(_Call):
    """Runs the passes, collects their losses and results, and leaves before the update."""

    def __init__(self, passes: int, continues: bool, prepare: Prepare | None, metrics: _Metrics) -> None:
        super().__init__(passes, continues)
        self._prepare = prepare
        self._metrics = metrics
        self.losses: list[torch.Tensor] = []

    def _run_pass(self, original: Any, batch: dict[str, Any]) -> Any:
        if self._prepare is not None:
            self._prepare(batch)
        result = original(**batch)
        self._metrics.results.append(result.detach() if torch.is_tensor(result) else result)
        loss = getattr(result, "loss", result).detach()
        if isinstance(loss, DTensor):
            loss = loss.to_local()
        self.losses.append(loss.sum())
        if len(self.losses) == self.passes or upstream.ALL_PASSES_AT_ONCE:
            raise _PassesDone
        return result


class _UpdateCall(_Call):
    """Computes nothing. Its first pass returns the whole loss and the others zero, since torchtitan adds them up."""

    def __init__(self, passes: int, trainer: Any, loss: torch.Tensor, metrics: _Metrics) -> None:
        super().__init__(passes, continues=True)
        self._owner = trainer
        self._losses = itertools.chain([loss], itertools.repeat(torch.zeros_like(loss)))
        self._metrics = metrics

    def _run_pass(self, original: Any, batch: dict[str, Any]) -> Any:
        metrics = self._metrics
        return upstream.pass_result(self._owner, next(self._losses), metrics.results, has_metrics=metrics.are_usable)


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
            wrap("split_step", trainer, "forward_backward_step")(self._forward_backward)
            wrap("split_step", trainer.optimizers, "zero_grad")(self._zero_unless_skipped)
            if hasattr(trainer.metrics_processor, "reset"):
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
        assert call.losses, "train_step() has not called forward_backward_step()"
        return torch.stack(call.losses).sum()

    def clip(self) -> None:
        """Clips the gradients now, if it knows how. Otherwise `update` does."""
        self._clipping.clip_now()

    def update(self, loss: torch.Tensor, sample: Any) -> None:
        """Clips the gradients, steps the optimizers and logs. `sample` is any batch, for a step without passes."""
        trainer = self._trainer
        per_pass = trainer.num_pipeline_parallel_microbatches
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
        return self._active.on_pass(original, batch)

    def _zero_unless_skipped(self, original: Any, *args: Any, **kwargs: Any) -> None:
        if self._active is None or not self._active.skips_zeroing:
            original(*args, **kwargs)
