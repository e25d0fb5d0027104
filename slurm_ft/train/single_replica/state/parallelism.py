"""Looks through the wrappers of DDP, Accelerate, Lightning and DeepSpeed to find a training state and its layout."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from slurm_ft.train.patches import deepspeed
from slurm_ft.train.patches.torch_internals import ScalerState, fsdp1_replica_groups, trained_parameters
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.monitors import weights
from slurm_ft.train.single_replica.patches.ddp import synchronized_parameters
from slurm_ft.train.state.dtensor import DTensor
from slurm_ft.train.state.shards import Stateful, local, parameters_of
from slurm_ft.train.state.tensor_bytes import is_plain
from slurm_ft.train.state.training_state import TrainingState


def find_sources(
    modules: Sequence[Any],
    optimizers: Sequence[Any],
    extra: Mapping[str, Stateful],
    tensors: Callable[[], Mapping[str, torch.Tensor]] = dict,
) -> TrainingState:
    """Returns the sources of a training, including the state that its wrappers hold."""
    for part in (part for module in modules for part in module.modules()):
        if isinstance(part, torch.nn.parallel.DistributedDataParallel):  # a rank without hooks has not seen it yet
            weights.add_ddp(part)
    parts = dict(extra)
    inner = []
    engines = [module for module in modules if deepspeed.is_engine(module) and module.optimizer is not None]
    for index, engine in enumerate(engines):
        parts[f"deepspeed.{index}"] = deepspeed.EngineState(engine)
    outer: Sequence[Any] = [deepspeed.EngineOptimizer(engine) for engine in engines] or optimizers
    for index, optimizer in enumerate(outer):
        inner.append(optimizer)
        if _is_zero(optimizer):
            inner.append(getattr(optimizer, "optimizer", optimizer).optim)
        if hasattr(getattr(optimizer, "scaler", None), "state_dict"):  # Accelerate's GradScaler
            parts[f"scaler.{index}"] = ScalerState(optimizer.scaler)
    known = {id(p) for module in modules for p in trained_parameters(module).values()}
    known |= set(map(id, tensors().values()))
    others = [p for optimizer in inner for p in parameters_of(optimizer) if id(p) not in known]
    return TrainingState(
        modules, inner, lambda: {**tensors(), **{f"master.{n}": p for n, p in enumerate(others)}}, parts
    )


def _is_zero(optimizer: Any) -> bool:
    """Returns whether this is a ZeroRedundancyOptimizer, which may be inside Accelerate's wrapper."""
    return hasattr(getattr(optimizer, "optimizer", optimizer), "consolidate_state_dict")


def uses_deepspeed(sources: TrainingState) -> bool:
    return any(map(deepspeed.is_engine, sources.modules))


def is_sharded(sources: TrainingState) -> bool:
    parameters = (parameter for module in sources.modules for parameter in trained_parameters(module).values())
    return uses_deepspeed(sources) or any(map(_is_zero, sources.optimizers)) or any(map(weights.is_shard, parameters))


def unsupported(sources: TrainingState) -> str:
    """Returns why the state cannot be copied as plain memory, or ""."""
    for name, tensor in sources.initial_tensors().items():
        if torch.nn.parameter.is_lazy(tensor) or tensor.is_meta or not is_plain(local(tensor)):
            return f"{name} is a lazy, offloaded, sparse or quantized tensor"
    engines = filter(deepspeed.is_engine, sources.modules)
    return next(filter(None, map(deepspeed.unsupported, engines)), "")


def replicating_wrappers(sources: TrainingState) -> list[Any] | None:
    """Returns the DistributedDataParallel wrappers of a state that is equal in all ranks, or None for any other."""
    if is_sharded(sources) or not all(map(is_plain, sources.initial_tensors().values())):
        return None
    trained = {id(p) for optimizer in sources.optimizers for p in parameters_of(optimizer) if p.requires_grad}
    wrappers = []
    for wrapper in weights.live_ddp_wrappers():
        covered = trained.intersection(map(id, synchronized_parameters(wrapper)))
        if covered and wrapper.process_group.size() == collectives.replica().size:
            wrappers.append(wrapper)
            trained -= covered
    return wrappers if not trained or collectives.replica().size == 1 else None


def replica_groups(sources: TrainingState, tensors: Mapping[str, torch.Tensor]) -> dict[str, Any]:
    """Returns, for those of the state's tensors that several ranks have, the process group of these ranks."""
    groups: dict[int, Any] = {}
    for wrapper in weights.live_ddp_wrappers():
        groups |= dict.fromkeys(map(id, synchronized_parameters(wrapper)), wrapper.process_group)
    for module in sources.modules:
        groups |= deepspeed.replica_groups(module) if deepspeed.is_engine(module) else fsdp1_replica_groups(module)
        shards = (each for each in trained_parameters(module).values() if isinstance(each, DTensor))
        groups |= {id(each): group for each in shards if (group := _replicating_dimension(each)) is not None}
    # Other optimizers may divide their state among the replicas, or keep a momentum of each.
    has_standard_optimizers = all(map(_is_standard, sources.optimizers))
    for optimizer in sources.optimizers if has_standard_optimizers else ():
        for parameter in (each for each in parameters_of(optimizer) if id(each) in groups):
            values = optimizer.state.get(parameter, {}).values()
            alike = (each for each in values if torch.is_tensor(each) and local(each).shape == local(parameter).shape)
            groups |= dict.fromkeys(map(id, alike), groups[id(parameter)])
    return {name: groups[id(tensor)] for name, tensor in tensors.items() if id(tensor) in groups}


def _replicating_dimension(tensor: DTensor) -> Any:
    """Returns the process group of the mesh's largest dimension that replicates the tensor, or None."""
    dimensions = [number for number, placement in enumerate(tensor.placements) if placement.is_replicate()]
    return tensor.device_mesh.get_group(max(dimensions, key=tensor.device_mesh.size)) if dimensions else None


def _is_standard(optimizer: Any) -> bool:
    return type(getattr(optimizer, "optimizer", optimizer)).__module__.startswith("torch.optim.")


def accumulates(sources: TrainingState) -> bool:
    """Returns whether Accelerate or DeepSpeed will ignore the next `step()`, because it accumulates gradients."""
    engines = filter(deepspeed.is_engine, sources.modules)
    states = (optimizer.gradient_state for optimizer in sources.optimizers if hasattr(optimizer, "gradient_state"))
    return not (all(e.is_gradient_accumulation_boundary() for e in engines) and all(s.sync_gradients for s in states))
