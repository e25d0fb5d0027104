"""Describes and allocates an optimizer's moments: the tensors of its state that have their parameter's shape."""

from __future__ import annotations

from collections.abc import Mapping

import torch

from slurm_ft.train.state.shards import State, local_shard, parameters_of


def moment_dtypes(optimizer: torch.optim.Optimizer) -> dict[str, torch.dtype]:
    """Returns the names and dtypes of the moments of the first parameter that has a state and is no scalar."""
    for parameter, state in optimizer.state.items():
        if torch.is_tensor(parameter) and parameter.ndim and state:
            shape = parameter.shape
            return {key: value.dtype for key, value in state.items() if torch.is_tensor(value) and value.shape == shape}
    return {}


def allocate_moments(optimizer: torch.optim.Optimizer, dtypes: Mapping[str, torch.dtype]) -> dict[int, State]:
    """Returns uninitialized moments for each trainable parameter, by its number in the optimizer."""
    moments = {}
    for number, parameter in enumerate(parameters_of(optimizer)):
        if parameter.requires_grad:
            shard = local_shard(parameter)
            moments[number] = {key: torch.empty_like(shard, dtype=dtype) for key, dtype in dtypes.items()}
    return moments
