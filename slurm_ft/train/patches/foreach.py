"""In-place operations on many tensors, with few kernels and one call from Python. torch has only private ones."""

from __future__ import annotations

from collections.abc import Sequence

import torch


def copy_all(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    if targets:
        torch._foreach_copy_(targets, sources)


def multiply_all(tensors: Sequence[torch.Tensor], factor: float | torch.Tensor) -> None:
    if tensors:
        torch._foreach_mul_(tensors, factor)


def divide_all(tensors: Sequence[torch.Tensor], divisor: float) -> None:
    if tensors:
        torch._foreach_div_(tensors, divisor)
