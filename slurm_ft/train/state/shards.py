"""Reads and writes this rank's shards of a model and optimizer, without collectives or hooks.

Shards are plain tensors, so a replica that sends them to a peer sends nothing of its process groups.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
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
SHARDINGS = "slurm_ft_shardings"
"""In an optimizer's state, the shape and `shard_dims` of each DTensor that has another shape than its parameter."""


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
        if not has_own_buffers(inner):
            continue
        for name, buffer in inner.named_buffers(recurse=False):
            if is_persistent_buffer(inner, name):
                buffers[f"{prefix}.{name}" if prefix else name] = buffer
    return buffers


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _is_zero_redundancy(optimizer: torch.optim.Optimizer) -> bool:
    module = sys.modules.get("torch.distributed.optim")
    return module is not None and isinstance(optimizer, module.ZeroRedundancyOptimizer)


def own_state_dict(optimizer: torch.optim.Optimizer) -> State:
    """Returns `optimizer.state_dict()`. For torch's ZeroRedundancyOptimizer, that would need the other ranks' part."""
    if not _is_zero_redundancy(optimizer):
        return dict(optimizer.state_dict())
    own = optimizer.optim.state
    state = {number: own[parameter] for number, parameter in enumerate(parameters_of(optimizer)) if parameter in own}
    return {**torch.optim.Optimizer.state_dict(optimizer), "state": state}


def optimizer_state(optimizer: torch.optim.Optimizer) -> State:
    """Returns `own_state_dict` with local shards instead of DTensors."""
    own = own_state_dict(optimizer)
    parameters = dict(enumerate(parameters_of(optimizer)))
    shardings = {}
    for number, entries in own["state"].items():
        parameter = parameters.get(number)
        if not isinstance(parameter, DTensor):
            continue
        for key, value in entries.items():
            if _has_own_sharding(value, parameter):
                shardings[number, key] = tuple(value.shape), shard_dims(value)
    with torch.no_grad():
        state: State = map_tensors(local_shard, own)
    return state | {SHARDINGS: shardings}


def load_optimizer_state(optimizer: torch.optim.Optimizer, state: State) -> None:
    """Loads the result of `optimizer_state` or `own_state_dict`, even if the optimizer has not stepped yet."""
    parameters = dict(enumerate(parameters_of(optimizer)))
    state = dict(state)
    shardings = state.pop(SHARDINGS, {})

    def as_sharded(number: int, key: str, value: Any) -> Any:
        if (number, key) in shardings:
            return _from_shard(value, parameters[number], *shardings[number, key])
        return _as_sharded(value, parameters[number])

    of_parameters = {
        number: {key: as_sharded(number, key, value) for key, value in entries.items()}
        for number, entries in state["state"].items()
        if number in parameters  # some optimizers also keep a counter there, under a name
    }
    optimizer.load_state_dict({**state, "state": state["state"] | of_parameters})
    if _is_zero_redundancy(optimizer):
        optimizer.state.clear()  # a copy that no step updates
    elif type(optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict:
        for number, entries in of_parameters.items():
            _undo_casts(optimizer.state[parameters[number]], entries)


def _undo_casts(loaded: State, saved: State) -> None:
    """Gives the `loaded` tensors their saved dtypes back.

    torch casts a state to its parameter's dtype, which would round float32 moments of bfloat16 weights.
    """
    for key, value in saved.items():
        cast = loaded.get(key)
        if key == "step" or not isinstance(value, torch.Tensor) or not isinstance(cast, torch.Tensor):
            continue
        if cast.dtype != value.dtype:
            loaded[key] = value.to(cast.device)


def _has_own_sharding(value: Any, parameter: torch.Tensor) -> bool:
    if not isinstance(value, DTensor) or value.shape == parameter.shape:
        return False
    return not any(placement.is_partial() for placement in value.placements)  # which `shard_dims` cannot express


def shard_dims(tensor: DTensor) -> list[int | None]:
    """Returns the dimension that each dimension of the mesh divides, or None. Unlike placements, that is plain data."""
    return [getattr(placement, "dim", None) for placement in tensor.placements]


def placements_of(dims: Sequence[int | None]) -> list[Any]:
    """Reverses `shard_dims`."""
    from torch.distributed.tensor import Replicate, Shard

    return [Replicate() if dim is None else Shard(dim) for dim in dims]


def _from_shard(shard: torch.Tensor, parameter: DTensor, shape: Sequence[int], dims: Sequence[int | None]) -> DTensor:
    whole = torch.empty(shape, device="meta")
    mesh = parameter.device_mesh
    return DTensor.from_local(shard, mesh, placements_of(dims), shape=whole.shape, stride=whole.stride())


def _as_sharded(value: Any, parameter: torch.Tensor) -> Any:
    """Wraps a shard of optimizer state in a DTensor with the placements of its parameter."""
    is_plain_tensor = isinstance(value, torch.Tensor) and not isinstance(value, DTensor)
    if not is_plain_tensor or not isinstance(parameter, DTensor):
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
