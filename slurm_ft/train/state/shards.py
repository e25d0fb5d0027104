"""Reads and writes this rank's shards of a model and optimizer, without collectives or hooks.

Shards are plain tensors, so a replica that sends them to a peer sends nothing of its process groups.
"""

from __future__ import annotations

from typing import Any

import torch

from slurm_ft.train.patches.torch_internals import (
    dtensor_shard,
    dtensor_spec,
    has_own_buffers,
    is_persistent_buffer,
    map_tensors,
)
from slurm_ft.train.runtime import gpu
from slurm_ft.train.state.dtensor import DTensor

State = dict[str, Any]
Stateful = Any
"""An object with `state_dict()` and `load_state_dict(state)`."""


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor object that owns the memory: a DTensor's local shard, or else `tensor` itself."""
    return dtensor_shard(tensor) if isinstance(tensor, DTensor) else tensor


def local_shard(value: Any) -> Any:
    """Returns the detached local shard of a tensor, without copying. Other values are returned unchanged."""
    if isinstance(value, DTensor):
        return value.to_local().detach()
    return value.detach() if isinstance(value, torch.Tensor) else value


def module_buffers(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Returns the persistent buffers by name."""
    buffers: dict[str, torch.Tensor] = {}
    for prefix, inner in module.named_modules():
        for name, buffer in inner.named_buffers(recurse=False) if has_own_buffers(inner) else ():
            if is_persistent_buffer(inner, name):
                buffers[f"{prefix}.{name}" if prefix else name] = buffer
    return buffers


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def optimizer_state(optimizer: torch.optim.Optimizer) -> State:
    """Returns `optimizer.state_dict()` with local shards instead of DTensors."""
    with torch.no_grad():
        state: State = map_tensors(local_shard, optimizer.state_dict())
    return state


def load_optimizer_state(optimizer: torch.optim.Optimizer, state: State) -> None:
    """Loads the result of `optimizer_state`, even if the optimizer has not stepped yet."""
    parameters = parameters_of(optimizer)
    wrapped = {
        number: {key: _as_sharded(value, parameters[number]) for key, value in entries.items()}
        for number, entries in state["state"].items()
    }
    optimizer.load_state_dict({**state, "state": wrapped})


def _as_sharded(value: Any, parameter: torch.Tensor) -> Any:
    """Wraps a shard of optimizer state in a DTensor with the placements of its parameter."""
    if not isinstance(parameter, DTensor) or not isinstance(value, torch.Tensor):
        return value
    if value.shape != parameter.to_local().shape:  # a step counter, for example
        return value
    return sharded_like(parameter, value)


def sharded_like(parameter: DTensor, shard: torch.Tensor) -> DTensor:
    """Returns a DTensor with the parameter's placements, on the device of the parameter's own shard."""
    # `from_local` would move the shard to the mesh's device, even if the parameter is offloaded.
    empty = DTensor.from_local(
        shard.to("meta"),
        parameter.device_mesh,
        parameter.placements,
        run_check=False,
        shape=parameter.shape,
        stride=parameter.stride(),
    )
    return DTensor(shard.detach().to(parameter.device), dtensor_spec(empty), requires_grad=False)


def wait_for_gpu() -> None:
    """Waits for all work on this rank's GPU, if it uses one, including copies to pinned host memory."""
    if torch.cuda.is_initialized():
        torch.cuda.synchronize(gpu.device())
