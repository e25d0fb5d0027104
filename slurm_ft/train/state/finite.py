"""Detects NaN and infinity in a training state."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch


def all_finite(state: Any, allow_inf: bool = False) -> bool:
    """Returns whether all tensors in nested mappings, lists and tuples are finite.

    Only this rank's shards are read; there is no collective. `allow_inf` is for state in which infinity is a regular
    value, such as an attention mask or the best loss so far.
    """
    return all(map(bool, finite_flags(state, allow_inf)))


def finite_flags(state: Any, allow_inf: bool = False) -> list[torch.Tensor]:
    """Like `all_finite`, but returns one flag on each of the state's devices, without waiting for them."""
    checks: dict[torch.device, list[torch.Tensor]] = {}
    for tensor in _tensors(state):
        values = extremes(tensor)
        is_valid = ~values.isnan() if allow_inf else values.isfinite()
        checks.setdefault(tensor.device, []).append(is_valid)
    return [torch.stack(results).all() for results in checks.values()]


def extremes(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the minimum and maximum. They propagate NaN, and need no temporary of the tensor's size."""
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor)
    if tensor.element_size() == 1:
        tensor = tensor.float()
    return torch.stack(torch.aminmax(tensor))


def _tensors(state: Any) -> Iterator[torch.Tensor]:
    """Yields this rank's floating-point values in a nested state, as dense and real tensors."""
    if isinstance(state, Mapping):
        for value in state.values():
            yield from _tensors(value)
    elif isinstance(state, list | tuple):
        for value in state:
            yield from _tensors(value)
    elif hasattr(state, "local_shards"):  # FSDP1's ShardedTensor
        yield from _tensors([getattr(shard, "tensor", shard) for shard in state.local_shards()])
    elif isinstance(state, torch.Tensor):
        tensor = _local_values(state)
        has_values = tensor.numel() > 0 and not tensor.is_meta
        if has_values and tensor.is_floating_point():
            yield tensor


def _local_values(tensor: torch.Tensor) -> torch.Tensor:
    if hasattr(tensor, "to_local"):
        tensor = tensor.to_local()
    tensor = tensor.detach()
    if tensor.is_sparse:
        tensor = tensor.coalesce().values()
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor.resolve_conj())
    return tensor
