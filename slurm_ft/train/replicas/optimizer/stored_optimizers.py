"""Stores optimizers so that loading them needs no step, and no state for each parameter.

torch learns what to load from a dry step of the optimizer. That fails without a `closure` argument, and misses state
that later steps create. So a checkpoint also has each optimizer's *layout*: its `state_dict()`, with a reference in
place of each tensor. The parameters' state stays under torch's keys, where plain PyTorch finds it.

A layout is stored, so it consists only of built-in types and the optimizer's own values:

    class     the name of the optimizer's class
    groups    the names of each group's parameters
    trainable the names of the parameters that require a gradient
    state     the `state_dict()`
    tensors   by key: dtype, shape, is_cpu, and for a parameter's state its `owner`, `sharding` and `has_owners_dtype`
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch.distributed import tensor as dtensor

from slurm_ft.train.patches.torch_internals import map_leaves, map_tensors
from slurm_ft.train.state.codec import SCALARS, dtype_of
from slurm_ft.train.state.shards import State, load_optimizer_state, local, own_state_dict, placements_of, shard_dims
from slurm_ft.train.state.tensor_bytes import is_plain

LAYOUT_KEY = "optimizer_layouts"
REFERENCE = "\0tensor:"
"""Precedes a tensor's key in a layout's state."""
LIKE_OWNER = "like its owner"
"""A `sharding`. Any other is None for a plain tensor, or has a dimension or None for each dimension of the mesh."""


class StoredOptimizers:
    """A snapshot of the optimizers' structure. It shares their tensors. `names` has all of their parameters.

    Attributes:
        is_supported: Whether `load` can allocate each tensor. That excludes subclasses such as torchao's.
    """

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer], names: Mapping[torch.Tensor, str]) -> None:
        self._optimizers = optimizers
        self._names = names
        self._parameters = {name: parameter for parameter, name in names.items()}
        self._tensors: dict[str, torch.Tensor] = {}  # by key
        self._stored: State = {"state": {}, "param_groups": [], "tensors": {}}
        self.is_supported = True
        self._layouts = [self._describe(optimizer) for optimizer in optimizers]

    def contents(self) -> State:
        """Returns the entries for a checkpoint. torch stores a tuple as one value."""
        return {"optimizer": self._stored, LAYOUT_KEY: tuple(self._layouts)}

    # -- saving

    def _describe(self, optimizer: torch.optim.Optimizer) -> State:
        """Returns an optimizer's layout, and adds its groups and tensors to what is stored."""
        state = own_state_dict(optimizer)
        groups = [[self._names[parameter] for parameter in group["params"]] for group in optimizer.param_groups]
        owners: dict[int, str] = {}  # by the number that a parameter has in `state`
        for group, names in zip(state["param_groups"], groups, strict=True):
            owners.update(zip(group["params"], names, strict=True))
            self._stored["param_groups"].append(group | {"params": names})

        layout: State = {"class": type(optimizer).__name__, "groups": groups, "tensors": {}}
        layout["trainable"] = [name for names in groups for name in names if self._parameters[name].requires_grad]
        by_number = {
            number: self._describe_entries(entries, owners.get(number), layout)
            for number, entries in state["state"].items()
        }
        others = self._describe_nested({key: value for key, value in state.items() if key != "state"}, None, layout)
        return layout | {"state": others | {"state": by_number}}

    def _describe_entries(self, entries: Any, owner: str | None, layout: State) -> Any:
        """Describes one value of `optimizer.state`. Its tensors and scalars get torch's keys, if those are free."""
        if owner is None or owner in self._stored["state"] or not isinstance(entries, dict):
            return self._describe_nested(entries, owner, layout)
        stored: State = {}
        self._stored["state"][owner] = stored
        described = {}
        for key, value in entries.items():
            if isinstance(value, (torch.Tensor, *SCALARS)):
                stored[key] = value
            if isinstance(value, torch.Tensor):
                described[key] = self._refer(f"optimizer.state.{owner}.{key}", value, owner, layout)
            else:
                described[key] = self._describe_nested(value, owner, layout)
        return described

    def _describe_nested(self, value: Any, owner: str | None, layout: State) -> Any:
        """Returns `value` with a reference in place of each tensor. Those tensors are stored under numbers."""

        def number(tensor: torch.Tensor) -> str:
            name = str(len(self._stored["tensors"]))
            self._stored["tensors"][name] = tensor
            return self._refer(f"optimizer.tensors.{name}", tensor, owner, layout)

        return map_tensors(number, value)

    def _refer(self, key: str, tensor: torch.Tensor, owner: str | None, layout: State) -> str:
        """Describes in `layout` the tensor that is stored under `key`, and returns a reference to it."""
        self._tensors[key] = tensor
        self.is_supported &= is_plain(local(tensor))
        parameter = self._parameters.get(owner or "")
        has_owners_dtype = parameter is not None and tensor.ndim > 0 and tensor.dtype == parameter.dtype
        layout["tensors"][key] = {
            "dtype": str(tensor.dtype).removeprefix("torch."),
            "shape": tuple(tensor.shape),
            "is_cpu": tensor.is_cpu,
            "owner": owner,
            "sharding": self._sharding(tensor, parameter),
            "has_owners_dtype": has_owners_dtype,
        }
        return REFERENCE + key

    def _sharding(self, tensor: torch.Tensor, owner: torch.Tensor | None) -> str | list[int | None] | None:
        if owner is not None and is_plain(local(owner)) and _distribution(tensor) == _distribution(owner):
            return LIKE_OWNER
        if not isinstance(tensor, dtensor.DTensor):
            return None
        has_owners_mesh = isinstance(owner, dtensor.DTensor) and owner.device_mesh == tensor.device_mesh
        is_simple = all(type(each) in (dtensor.Shard, dtensor.Replicate) for each in tensor.placements)
        self.is_supported &= has_owners_mesh and is_simple
        return shard_dims(tensor)

    # -- loading

    def fit(self, layouts: Sequence[State]) -> bool:
        """Returns whether these optimizers are the saved ones. Those may have further groups of known parameters."""
        if len(layouts) != len(self._layouts):
            return False
        for own, saved in zip(self._layouts, layouts, strict=True):
            has_own_groups = saved["groups"][: len(own["groups"])] == own["groups"]
            are_known = all(name in self._parameters for names in saved["groups"] for name in names)
            has_same_class = own["class"] == saved["class"]
            if not (has_same_class and has_own_groups and are_known):
                return False
        return True

    def load(self, layouts: Sequence[State], read: Callable[[State], object], device: torch.device) -> None:
        """Loads layouts that `fit`. `read` fills tensors from the checkpoint, by key."""
        described = {key: description for layout in layouts for key, description in layout["tensors"].items()}
        tensors = {key: self._destination(key, description, device) for key, description in described.items()}
        read(tensors)

        def resolve(text: str) -> str | torch.Tensor:
            return tensors[text.removeprefix(REFERENCE)] if text.startswith(REFERENCE) else text

        for optimizer, layout in zip(self._optimizers, layouts, strict=True):
            self._add_groups(optimizer, layout)
            state = map_leaves(str, resolve, layout["state"])
            # A newer version of the optimizer may have more options.
            groups = zip(optimizer.param_groups, state["param_groups"], strict=True)
            load_optimizer_state(optimizer, state | {"param_groups": [own | saved for own, saved in groups]})

    def _add_groups(self, optimizer: torch.optim.Optimizer, layout: State) -> None:
        """Restores the groups that the script had added during the training, typically as it unfroze their layers."""
        trainable = set(layout["trainable"])
        for names in layout["groups"][len(optimizer.param_groups) :]:
            parameters = [self._parameters[name].requires_grad_(name in trainable) for name in names]
            optimizer.add_param_group({"params": parameters})

    def _destination(self, key: str, description: State, device: torch.device) -> torch.Tensor:
        """Returns the tensor to read the stored tensor `key` into."""
        shape = description["shape"]
        sharding = description["sharding"]
        owner = self._parameters.get(description["owner"])
        dtype = dtype_of(description["dtype"])
        if owner is not None and description["has_owners_dtype"]:  # the model may have another one now
            dtype = owner.dtype
        if sharding == LIKE_OWNER and owner is not None:
            return self._like_owner(key, owner, dtype)
        if sharding is not None and isinstance(owner, dtensor.DTensor):
            mesh = owner.device_mesh
            dims = ([None] * mesh.ndim + sharding)[-mesh.ndim :]  # HSDP has one more dimension in front
            return dtensor.empty(*shape, dtype=dtype, device_mesh=mesh, placements=placements_of(dims))
        return torch.empty(shape, dtype=dtype, device="cpu" if description["is_cpu"] else device)

    def _like_owner(self, key: str, owner: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """Returns a tensor that is distributed like `owner`. It reuses the live state, since two copies may not fit."""
        is_live = key.startswith("optimizer.state.") and key in self._tensors
        if is_live:
            live = self._tensors[key]
            if live.dtype == dtype and _distribution(live) == _distribution(owner):
                return live.detach()
        return torch.empty_like(owner, dtype=dtype, requires_grad=False)


def _distribution(tensor: torch.Tensor) -> tuple[Any, ...]:
    if isinstance(tensor, dtensor.DTensor):
        return tensor.shape, tensor.device_mesh, tensor.placements
    return (tensor.shape,)
