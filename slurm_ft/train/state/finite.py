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
        checks.setdefault(tensor.device, []).append(~values.isnan() if allow_inf else values.isfinite())
    return [torch.stack(results).all() for results in checks.values()]


def extremes(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the minimum and maximum. They propagate NaN, and need no temporary of the tensor's size."""
    tensor = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    return torch.stack(torch.aminmax(tensor.float() if tensor.element_size() == 1 else tensor))


def _tensors(state: Any) -> Iterator[torch.Tensor]:
    if isinstance(state, Mapping | list | tuple):
        for value in state.values() if isinstance(state, Mapping) else state:
            yield from _tensors(value)
    elif hasattr(state, "local_shards"):  # FSDP1's ShardedTensor
        yield from _tensors([getattr(shard, "tensor", shard) for shard in state.local_shards()])
    elif isinstance(state, torch.Tensor):
        tensor = (state.to_local() if hasattr(state, "to_local") else state).detach()
        tensor = tensor.coalesce().values() if tensor.is_sparse else tensor
        tensor = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
        if tensor.is_floating_point() and tensor.numel() and not tensor.is_meta:
            yield tensor
