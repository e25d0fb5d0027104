"""Turns backward passes and torch's gradient clipping into events. Neither is reported from within a backward pass."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.distributed.fsdp import FullyShardedDataParallel

from slurm_ft.train.events import Publisher
from slurm_ft.train.patches.compiler import never_compile
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import assign, replace, wrap


def _is_in_backward() -> bool:
    return bool(torch._C._current_graph_task_id() != -1)


# Backward passes


@functools.cache
@applying("backward_passes")
def _hook_backward() -> None:
    """Hooks on the parameters would cost a call for each of them, and would be traced by torch.compile."""
    run = torch.autograd._engine_run_backward

    def run_backward(*args: Any, **kwargs: Any) -> Any:
        if _is_in_backward():
            return run(*args, **kwargs)
        before_backward.emit()
        result = run(*args, **kwargs)
        after_backward.emit()
        return result

    never_compile(run_backward)
    replace("backward_passes", torch.autograd, "_engine_run_backward", run_backward)


before_backward: Publisher[Callable[[], None]] = Publisher(_hook_backward)
"""Precedes each `backward()` and `torch.autograd.grad()`, of any model."""
after_backward: Publisher[Callable[[], None]] = Publisher(_hook_backward)


# Clipping


class _Clipping:
    is_reported = True
    """While this is False, torch.compile can put torch's functions into one graph."""


clipping = _Clipping()


def _reporting(event: Publisher[Callable[[list[torch.Tensor]], None]]) -> Callable[[Any], Any]:
    """Returns a function that emits `event` for the first argument of torch's functions, and returns its substitute."""

    def report(given: torch.Tensor | Iterable[torch.Tensor]) -> Any:
        tensors = [given] if isinstance(given, torch.Tensor) else list(given)
        if not tensors:  # torch warns of an empty generator
            return given
        if not _is_in_backward():
            event.emit(tensors)
        return tensors

    uncompiled: Callable[[Any], Any] = torch.compiler.disable(report)
    return uncompiled


def _replace_body(function: Any, first_parameter: str, report: Callable[[Any], Any]) -> None:
    """Changes what torch's decorator around `function` calls, so that names imported earlier are patched too."""
    body = function.__wrapped__
    [cell] = [cell for cell in function.__closure__ if cell.cell_contents is body]

    def reporting_body(*args: Any, **kwargs: Any) -> Any:
        if clipping.is_reported and args:
            args = (report(args[0]), *args[1:])
        elif clipping.is_reported and first_parameter in kwargs:
            kwargs[first_parameter] = report(kwargs[first_parameter])
        return body(*args, **kwargs)

    assign(cell, "cell_contents", reporting_body)


@functools.cache
@applying("clipping")
def _hook_clipping() -> None:
    """`clip_grads_with_norm_` is left alone: it must clip the gradient from which its norm was computed."""
    report_clip = _reporting(before_clip)
    _replace_body(torch.nn.utils.clip_grad_norm_, "parameters", report_clip)
    _replace_body(torch.nn.utils.clip_grad_value_, "parameters", report_clip)
    _replace_body(torch.nn.utils.get_total_norm, "tensors", _reporting(before_norm))

    @wrap("clipping", FullyShardedDataParallel, "clip_grad_norm_")
    def clip_shards(original: Any, self: Any, *args: Any, **kwargs: Any) -> Any:
        if clipping.is_reported:
            report_clip(self.parameters())
        return original(self, *args, **kwargs)


before_clip: Publisher[Callable[[list[torch.Tensor]], None]] = Publisher(_hook_clipping)
"""Has the parameters whose gradients are about to be clipped."""
before_norm: Publisher[Callable[[list[torch.Tensor]], None]] = Publisher(_hook_clipping)
"""Has the tensors of `get_total_norm`, which need not be gradients. A subscriber may add to them."""
