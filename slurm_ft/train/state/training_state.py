"""What a training state consists of. Every front end describes its state with a `TrainingState`, and every store and
the transfer between peers read it from there.

For DiLoCo, the state includes the weights of the last sync step, the outer optimizers and the number of training steps
since then. For LocalSGD it includes only that number.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeGuard

import torch

from slurm_ft.train.patches.deepspeed import partition
from slurm_ft.train.patches.torch_internals import refresh_fsdp_shards, reshard, trained_parameters
from slurm_ft.train.patches.torchft_internals import SyncView, fragments
from slurm_ft.train.runtime import gpu
from slurm_ft.train.state import tensor_bytes
from slurm_ft.train.state.codec import UnsupportedValue
from slurm_ft.train.state.data_position import DataPosition
from slurm_ft.train.state.dtensor import DTensor
from slurm_ft.train.state.module_state import ModuleState
from slurm_ft.train.state.rng import load_random_states, random_states
from slurm_ft.train.state.shards import (
    State,
    Stateful,
    local,
    local_shard,
    module_buffers,
    parameters_of,
    sharded_like,
)
from slurm_ft.train.state.tensor_layout import Entry

RNG = "rng"
GROUPS = "groups"
DATA = "data"
TRAINABLE = "trainable"
MODES = "modes"
OWN_VALUES = (RNG, GROUPS, DATA, TRAINABLE, MODES)
BUFFER = "buffer."
"""The name prefix of buffers. A forward pass may write them at any time, as BatchNorm does, so they are always copied
synchronously and never kept as live views."""
ORIGINAL = "tensor.original."
"""The name prefix of DiLoCo's weights of the last sync step. They are in host memory, but the GPU writes them."""


def _counts_on_host(group: State) -> bool:
    """Returns whether a group's step counters are on the CPU. They are, unless it is capturable or fused."""
    return not (group.get("capturable") or group.get("fused"))


def _find_parameter(optimizer: torch.optim.Optimizer, number: int) -> tuple[torch.Tensor, State]:
    """Returns `parameters_of(optimizer)[number]` and its group, without listing all parameters."""
    index = number
    for group in optimizer.param_groups:
        if index < len(group["params"]):
            return group["params"][index], group
        index -= len(group["params"])
    raise IndexError(f"the optimizer has no parameter {number}")


class TrainingState:
    """The modules, optimizers and other objects that hold a training state. `tensors` is called on every access."""

    def __init__(
        self,
        modules: Iterable[torch.nn.Module],
        optimizers: Iterable[torch.optim.Optimizer],
        tensors: Callable[[], Mapping[str, torch.Tensor]] = dict,
        extra: Mapping[str, Stateful] | None = None,
    ) -> None:
        self.modules = list(modules)
        gpu.choose(self.modules)
        self.optimizers = list(optimizers)
        self.extra_tensors = tensors
        self.extra = dict(extra or {})
        self.position = DataPosition()
        self.frozen: set[int] = set()
        """The IDs of parameters that never change, and that the script loads again after a restart."""
        self.framework: Stateful | None = None
        """A framework's state that is too costly to read at each step. It may hold any object that can be pickled.
        A tuple must consist of bytes, which a snapshot takes without copying them."""
        self.calls_script = False
        """Whether reading that state calls the script's code, which may not be safe while training continues."""

    def parameters(self, module: torch.nn.Module) -> dict[str, torch.Tensor]:
        return {name: partition(p) for name, p in trained_parameters(module).items() if id(p) not in self.frozen}

    def device(self) -> torch.device:
        """Returns this rank's accelerator if the model uses one, and otherwise the CPU."""
        devices = (p.device for module in self.modules for p in module.parameters() if not p.is_cpu)
        return next(devices, torch.device("cpu"))

    def initial_tensors(self) -> dict[str, torch.Tensor]:
        """Returns the tensors that exist before the first training step. They identify the model."""
        tensors = {f"tensor.{name}": tensor for name, tensor in self.extra_tensors().items()}
        for index, module in enumerate(self.modules):
            tensors |= {f"model.{index}.{name}": tensor for name, tensor in self.parameters(module).items()}
            tensors |= {f"{BUFFER}{index}.{name}": tensor for name, tensor in module_buffers(module).items()}
        return tensors

    def weights(self) -> list[State]:
        """Returns this rank's shards of each module's parameters and persistent buffers by name, without copying."""
        with torch.no_grad():
            named = [self.parameters(module) | module_buffers(module) for module in self.modules]
            return [{name: local_shard(tensor) for name, tensor in tensors.items()} for tensors in named]

    def frozen_shards(self) -> list[torch.Tensor]:
        """Returns those of the `weights` that belong to parameters which do not require a gradient."""
        parameters = (parameter for module in self.modules for parameter in self.parameters(module).values())
        return [local_shard(parameter) for parameter in parameters if not parameter.requires_grad]

    def load_weights(self, weights: list[State]) -> None:
        """Copies the result of `weights` in place. Raises ValueError if it belongs to another model."""
        for own, received in zip(self.weights(), weights, strict=True):
            if own.keys() != received.keys():
                names = ", ".join(sorted(own.keys() ^ received.keys())[:5])
                raise ValueError(f"the peer trains another model; the first differences: {names}")
            with torch.no_grad():
                for name, tensor in own.items():
                    tensor.copy_(received[name])

    @functools.cached_property
    def module_state(self) -> ModuleState:
        """What the modules' `state_dict()` has besides `weights`."""
        return ModuleState(self.modules)

    def extra_state(self) -> State:
        return {name: part.state_dict() for name, part in self.extra.items()}

    def load_extra_state(self, state: State) -> None:
        for name, part in self.extra.items():
            part.load_state_dict(state[name])

    def optimizer_tensors(self) -> dict[str, torch.Tensor]:
        """Returns the optimizers' state tensors, which they create in their first step."""
        tensors = {}
        for index, optimizer in enumerate(self.optimizers):
            for number, parameter in enumerate(parameters_of(optimizer)):
                for key, value in optimizer.state.get(parameter, {}).items():
                    if isinstance(value, torch.Tensor):
                        tensors[f"optimizer.{index}.{number}.{key}"] = value
        return tensors

    def tensors(self) -> dict[str, torch.Tensor]:
        return self.initial_tensors() | self.optimizer_tensors()

    def signatures(self) -> list[tuple[str, str, tuple[int, ...]]]:
        """Returns the name, dtype and local shape of each initial tensor, and each optimizer's class and group
        sizes."""
        signatures = [
            (name, str(tensor.dtype).removeprefix("torch."), tuple(local(tensor).shape))
            for name, tensor in self.initial_tensors().items()
        ]
        for index, optimizer in enumerate(self.optimizers):
            kind = type(optimizer).__qualname__
            signatures.append((f"optimizer.{index}", kind, tuple(len(g["params"]) for g in optimizer.param_groups)))
        return signatures

    def add_optimizer_tensor(self, entry: Entry, view: torch.Tensor, to_device: bool = False) -> None:
        """Adds a restored tensor to an optimizer's state.

        With `to_device`, the tensor moves to the device on which the optimizer would have created it.
        """
        kind, index, number, key = entry.name.split(".", 3)
        assert kind == "optimizer"
        optimizer = self.optimizers[int(index)]
        parameter, group = _find_parameter(optimizer, int(number))
        value = view
        if to_device:
            stays_on_host = key == "step" and _counts_on_host(group)
            if not stays_on_host:
                value = view.to(local(parameter).device)
        if entry.sharded and isinstance(parameter, DTensor):
            value = sharded_like(parameter, value)
        optimizer.state[parameter][key] = value

    def discard_gathered(self) -> None:
        """Discards the parameters that FSDP2 has gathered, and would keep using.

        Call it in all ranks, before a load into the shards.
        """
        for module in self.modules:
            reshard(module)

    def storage_replaced(self) -> None:
        """Notifies FSDP that the storage of parameters was replaced."""
        for module in self.modules:
            refresh_fsdp_shards(module)

    @functools.cached_property
    def _flag_owners(self) -> tuple[list[torch.nn.Parameter], list[torch.nn.Module]]:
        """The parameters and the modules whose `requires_grad` and `training` flags are part of the state.

        They are listed once, because the flags are read at every step, and FSDP swaps a module's parameters meanwhile.
        """
        parameters = [parameter for module in self.modules for parameter in trained_parameters(module).values()]
        return parameters, [inner for module in self.modules for inner in module.modules()]

    def _trainable(self) -> str:
        """Returns each parameter's `requires_grad`, which a training changes when it freezes or unfreezes layers.

        Raises UnsupportedValue if a parameter in `frozen` has become trainable.
        """
        parameters = self._flag_owners[0]
        flags = [parameter.requires_grad for parameter in parameters]
        if self.frozen and not self.frozen.isdisjoint(map(id, itertools.compress(parameters, flags))):
            raise UnsupportedValue("the script has unfrozen weights of PEFT's base model")
        return _bits(flags)

    def _modes(self) -> str:
        """Returns each module's `training`."""
        return _bits([module.training for module in self._flag_owners[1]])

    def _load_flags(self, trainable: str, modes: str) -> None:
        """Loads the results of `_trainable` and `_modes` if their lengths fit. An earlier release's flags are empty."""
        parameters, modules = self._flag_owners
        if len(trainable) == len(parameters):
            for parameter, flag in zip(parameters, trainable, strict=True):
                if parameter.requires_grad != (flag == "1"):
                    parameter.requires_grad_(flag == "1")
        if len(modes) == len(modules):
            for module, flag in zip(modules, modes, strict=True):
                module.training = flag == "1"

    def hyperparameters(self) -> list[list[State]]:
        return [
            [{key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups]
            for optimizer in self.optimizers
        ]

    def load_hyperparameters(self, saved: list[list[State]]) -> None:
        for optimizer, groups in zip(self.optimizers, saved, strict=True):
            for group, values in zip(optimizer.param_groups, groups, strict=True):
                group.update(values)

    def deferred_state(self) -> State:
        """Returns the optimizers' state other than tensors, and the framework's state."""
        plain = [_values_without_tensors(optimizer) for optimizer in self.optimizers]
        state: State = {"plain": plain}
        if self.framework:
            state["framework"] = self.framework.state_dict()
        return state

    def load_deferred_state(self, state: State) -> None:
        for optimizer, plain in zip(self.optimizers, state["plain"], strict=True):
            parameters = parameters_of(optimizer)
            for number, key, value in plain:
                optimizer.state[parameters[number]][key] = value
        if self.framework:
            self.framework.load_state_dict(state["framework"])

    def record(self) -> State:
        """Returns the state other than model and optimizer tensors: RNG states, hyperparameters and `extra`."""
        record = self._record() if self.framework is None else {"pickled": _pickled(self._record)}
        if self.module_state.names:
            record["modules"] = _pickled(self.module_state.values)
        return record

    def own_values(self) -> State:
        """Returns what may differ between the ranks, apart from buffers and `extra`. Checkpoints store these names."""
        return {
            RNG: random_states(),
            GROUPS: self.hyperparameters(),
            DATA: self.position.state_dict(),
            TRAINABLE: self._trainable(),
            MODES: self._modes(),
        }

    def load_own_values(self, values: State) -> None:
        """Loads the entries of `own_values` that are present.

        Call it last: loading other parts may draw random numbers.
        """
        if GROUPS in values:
            self.load_hyperparameters(values[GROUPS])
        if DATA in values:
            self.position.load_state_dict(values[DATA])
        self._load_flags(values.get(TRAINABLE, ""), values.get(MODES, ""))
        if RNG in values:
            load_random_states(values[RNG])

    def _record(self) -> State:
        return {**self.own_values(), "extra": self.extra_state(), **self.deferred_state()}

    def load_record(self, record: State) -> None:
        """Loads the result of `record`. Raises ValueError if the optimizers or the names in `extra` differ."""
        modules = tensor_bytes.unpack(record["modules"]) if "modules" in record else {}
        if self.framework:
            record = tensor_bytes.unpack(record["pickled"])
        if set(record["extra"]) != set(self.extra):
            names = sorted(set(record["extra"]) ^ set(self.extra))
            raise ValueError(f"the kept state and `extra` differ in these names: {', '.join(names)}")
        self.load_deferred_state(record)
        self.load_extra_state(record["extra"])
        self.module_state.load(modules)
        self.load_own_values(record)


def _values_without_tensors(optimizer: torch.optim.Optimizer) -> list[list[Any]]:
    """Returns [parameter's number, key, value] for each value of an optimizer's state that is no tensor."""
    values = []
    for number, parameter in enumerate(parameters_of(optimizer)):
        for key, value in optimizer.state.get(parameter, {}).items():
            if not isinstance(value, torch.Tensor):
                values.append([number, key, value])
    return values


def _pickled(read: Callable[[], State]) -> bytes:
    try:
        return tensor_bytes.pack(*tensor_bytes.split(read()))
    except Exception as error:  # raised by the script's own hooks, for example
        raise UnsupportedValue(f"the training state cannot be serialized ({error!r})") from error


def _bits(flags: list[bool]) -> str:
    return "".join(["1" if flag else "0" for flag in flags])


def set_storage(tensor: torch.Tensor, view: torch.Tensor, copy: bool) -> None:
    """Makes `tensor` use the memory of `view`. The object stays the same. With `copy`, it also keeps its values."""
    own = local(tensor)
    with torch.no_grad():
        if copy:
            view.copy_(own)
        own.data = view


def uses_storage(tensor: torch.Tensor, view: torch.Tensor) -> bool:
    return local(tensor).data_ptr() == view.data_ptr() or not view.numel()


def sync_tensors(sync: Any, others: Callable[[], Mapping[str, torch.Tensor]]) -> Callable[[], dict[str, torch.Tensor]]:
    """Returns a function that returns DiLoCo's weights of the last sync step together with `others()`, by name."""

    def tensors() -> dict[str, torch.Tensor]:
        originals = {
            f"original.{fragment.index}.{name}": tensor
            for fragment in fragments(sync)
            for name, tensor in fragment.original_parameters.items()
        }
        return originals | dict(others())

    return tensors


def in_flight(sync: Any) -> bool:
    """Returns whether DiLoCo has an all-reduce running. Its result would be lost with the process."""
    return any(fragment.pending_work for fragment in fragments(sync))


class ManagerPart:
    """A Manager's counters, and the ID of the quorum that has committed its state, which is stored as `lineage`.

    Without that ID, a restored replica would heal from a peer needlessly.
    """

    def __init__(self, manager: Any) -> None:
        self._manager = manager

    def state_dict(self) -> dict[str, int]:
        return {**self._manager.state_dict(), "lineage": getattr(self._manager, "lineage", 0)}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._manager.load_state_dict(state)


class SyncPart:
    """The position of a DiLoCo or LocalSGD in its sync interval."""

    def __init__(self, sync: Any) -> None:
        self._sync = SyncView(sync)

    def state_dict(self) -> dict[str, int]:
        return {"local_step": int(self._sync.local_step)}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._sync.local_step = state["local_step"]


def on_gpu(tensor: torch.Tensor) -> bool:
    return bool(local(tensor).device.type == "cuda")


def sharded(tensors: Mapping[str, torch.Tensor]) -> set[str]:
    return {name for name, tensor in tensors.items() if isinstance(tensor, DTensor)}


def is_plain_dict(part: object) -> TypeGuard[State]:
    return isinstance(part, dict) and not hasattr(part, "state_dict")


class Values:
    """Gives a dict the methods that `extra` needs. A restore changes it in place, because the script refers to it."""

    def __init__(self, values: State) -> None:
        self._values = values

    def has_counter(self) -> bool:
        return any(type(value) is int for value in self._values.values())

    def state_dict(self) -> State:
        return dict(self._values)

    def load_state_dict(self, state_dict: State) -> None:
        self._values.update(state_dict)
