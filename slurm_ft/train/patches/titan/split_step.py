"""Splits torchtitan's train_step() into its passes and its update, without copying its code.

`compute` calls it and leaves after the last backward pass. `update` calls it again, and skips the passes. In between,
the caller can reduce or reject the gradient before torchtitan clips it, or fails on a loss that is not finite.
It can also `clip` ahead of the update, which repeats the call that the last update has made.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator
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
    pass


class SplitStep:
    """`train_step` is the stock method of `trainer`. The caller zeroes the gradients."""

    def __init__(self, trainer: Any, train_step: Callable[[Iterator[Any]], None]) -> None:
        self._trainer = trainer
        self._train_step = train_step
        self._on_pass: Callable[..., Any] | None = None
        self._batches: list[Any] = []
        self._results: list[Any] = []  # of all passes of this step
        self._is_prepared = False
        self._continuing = False
        self._last_clipping: Callable[[], torch.Tensor] | None = None
        self._norm: torch.Tensor | None = None  # of a gradient that is clipped already
        with applying("split_step"):
            wrap("split_step", trainer, "forward_backward_step")(self._forward_backward)
            wrap("split_step", trainer.optimizers, "zero_grad")(self._unless_continuing)
            if hasattr(trainer.metrics_processor, "reset"):
                wrap("split_step", trainer.metrics_processor, "reset")(self._unless_continuing)

    def _forward_backward(self, original: Any, **batch: Any) -> Any:
        result = self._on_pass(original, batch) if self._on_pass else original(**batch)
        self._continuing = False  # torchtitan zeroes the gradients before its first pass, or as a part of it
        return result

    def _unless_continuing(self, original: Any, *args: Any, **kwargs: Any) -> None:
        if not self._continuing:
            original(*args, **kwargs)

    def _unless_clipped(self, original: Any, *args: Any, **kwargs: Any) -> torch.Tensor:
        self._last_clipping = partial(original, *args, **kwargs)
        return self._last_clipping() if self._norm is None else self._norm

    def begin(self) -> None:
        self._batches = []
        self._norm = None

    def forget_passes(self) -> None:
        """Keeps the metrics of a discarded gradient out of the log."""
        self._results = []

    def clip(self) -> None:
        """Clips the gradients now, if it knows how. Otherwise `update` does."""
        if self._last_clipping is not None:
            self._norm = self._last_clipping()

    def compute(self, batches: Iterator[Any], passes: int, prepare: Prepare | None) -> torch.Tensor:
        """Accumulates the gradients of `passes` passes. Returns this rank's part of their loss."""
        losses: list[torch.Tensor] = []
        self._continuing = bool(self._batches)
        self._batches = []
        self._is_prepared = prepare is not None

        def record(batch: Any) -> Any:
            self._batches.append(batch)
            return batch

        def run_pass(original: Any, batch: dict[str, Any]) -> Any:
            if prepare is not None:
                prepare(batch)
            result = original(**batch)
            self._results.append(result.detach() if torch.is_tensor(result) else result)
            loss = getattr(result, "loss", result).detach()
            losses.append((loss.to_local() if isinstance(loss, DTensor) else loss).sum())
            if len(losses) == passes or upstream.ALL_PASSES_AT_ONCE:
                raise _PassesDone
            return result

        with contextlib.suppress(_PassesDone):
            self._call(map(record, batches), passes, run_pass)
        assert losses, "train_step() has not called forward_backward_step()"
        return torch.stack(losses).sum()

    def update(self, loss: torch.Tensor, sample: Any) -> None:
        """Clips the gradients, steps the optimizers and logs. `sample` is any batch, for a step without passes."""
        per_pass = self._trainer.num_pipeline_parallel_microbatches
        metrics = self._trainer.metrics_processor
        batches = self._batches or [sample] * per_pass
        losses = itertools.chain([loss], itertools.repeat(torch.zeros_like(loss)))
        if not metrics.data_loading_times:  # torchtitan divides by their number
            metrics.data_loading_times.append(0.0)
        self._continuing = True
        passes = len(batches) // per_pass

        def skip_pass(*_: Any) -> Any:
            # `prepare` may have changed what the metrics are divided by.
            return upstream.pass_result(self._trainer, next(losses), self._results, has_metrics=not self._is_prepared)

        with upstream.around_clipping(self._trainer, self._unless_clipped):
            self._call(iter(batches), passes, skip_pass)

    def _call(self, batches: Iterator[Any], passes: int, on_pass: Callable[..., Any]) -> None:
        trainer = self._trainer
        configured = self._trainer.gradient_accumulation_steps
        trainer.gradient_accumulation_steps = passes
        self._on_pass = on_pass
        try:
            self._train_step(batches)
        finally:
            trainer.gradient_accumulation_steps = configured
            self._on_pass = None
            self._continuing = False
