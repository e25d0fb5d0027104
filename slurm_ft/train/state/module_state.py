"""What a model's `state_dict()` has besides parameters and buffers.

That is the result of a module's `get_extra_state`, and the entries that a module adds by overriding `state_dict` or
`_save_to_state_dict`, or in a hook. The model's own `state_dict()` is not used for this, because FSDP's gathers shards.

Under DDP, a model with such state also exchanges it after the update and after the end-of-step hooks. Other models pay
nothing.
"""

from __future__ import annotations

import pickle
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from slurm_ft.train.notices import warn
from slurm_ft.train.patches.torch_internals import EXTRA_STATE_KEY, has_shards, state_dict_authors
from slurm_ft.train.patches.wrapping import parameters_of
from slurm_ft.train.state import codec, tensor_bytes
from slurm_ft.train.state.shards import State
from slurm_ft.wire.peer_stream import TransportError

CONVERTING_PACKAGES = frozenset(
    {
        "accelerate",
        "bitsandbytes",
        "deepspeed",
        "lightning",
        "lightning_fabric",
        "peft",
        "pytorch_lightning",
        "torch",
        "torchao",
        "torchtitan",
        "transformers",
    }
)
"""Their overrides and hooks only rename, gather or convert weights, or add constants."""


class _ExtraState:
    def __init__(self, module: torch.nn.Module) -> None:
        self.read = module.get_extra_state
        self.load = module.set_extra_state


class _AddedEntries:
    """The entries of a module's `state_dict()` that torch has not put there."""

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module

    def _own_tensors(self) -> dict[str, torch.Tensor]:
        parameters = self._module.named_parameters(remove_duplicate=False)
        return dict(parameters) | dict(self._module.named_buffers(remove_duplicate=False))

    def _aliases(self, entries: State) -> set[str]:
        """Returns the keys of the entries that are parameters or buffers, under whatever name."""
        addresses = {_address(tensor) for tensor in self._own_tensors().values() if tensor.numel()}
        return {key for key, value in entries.items() if torch.is_tensor(value) and _address(value) in addresses}

    def _added(self, entries: State) -> State:
        standard = self._own_tensors().keys() | self._aliases(entries)
        return {key: v for key, v in entries.items() if key not in standard and not key.endswith(EXTRA_STATE_KEY)}

    def exist(self) -> bool:
        """Returns whether there are such entries.

        Raises ValueError if some may be converted weights, whose loading could round the trained ones.
        """
        entries = self._module.state_dict()
        added = self._added(entries)
        present = {_address(entries[key]) for key in self._aliases(entries)}
        trained = ((name, p) for name, p in self._module.named_parameters() if p.requires_grad)
        omits_weights = any(name not in entries and _address(p) not in present for name, p in trained)
        if omits_weights and any(map(torch.is_tensor, added.values())):
            raise ValueError("it also converts weights")
        return bool(added)

    def read(self) -> State:
        return self._added(self._module.state_dict())

    def load(self, added: State) -> None:
        """Loads the entries. It also passes the module its current weights, because its code may expect them."""
        entries = self._module.state_dict()
        for key in entries.keys() - self._aliases(entries):
            del entries[key]
        entries.update(added)
        has_option = "strict" in parameters_of(self._module.load_state_dict)
        outermost = parameters_of(self._module.load_state_dict, follow_wrapped=False)
        takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in outermost.values())
        if has_option or takes_any:
            self._module.load_state_dict(entries, strict=False)
        else:
            self._module.load_state_dict(entries)


def _address(tensor: torch.Tensor) -> int:
    """Returns the address of a tensor's storage, which is equal for all its views."""
    return int(tensor.untyped_storage().data_ptr())


def _has_extra_state(module: torch.nn.Module) -> bool:
    methods = "get_extra_state", "set_extra_state"
    return all(getattr(type(module), name) is not getattr(torch.nn.Module, name) for name in methods)


def _adds_entries(module: torch.nn.Module) -> bool:
    """Returns whether a module adds entries to its `state_dict()`. Warns if it may add some that cannot be held."""
    if state_dict_authors(module) <= CONVERTING_PACKAGES:
        return False
    why = "it is sharded"
    if not has_shards(module):
        try:
            return _AddedEntries(module).exist()
        except Exception as error:  # of the script's own code, for example
            why = str(error)
    kind = type(module).__name__
    warn(
        f"state_dict:{kind}",
        f"{kind} has its own state_dict(), which slurm-ft cannot use ({why}). A restored state lacks whatever that has "
        "besides parameters and buffers; keep such values with get_extra_state() and set_extra_state()",
    )
    return False


class ModuleState:
    """Finds the modules that have such state once, so that it costs nothing per step if there are none."""

    def __init__(self, models: Sequence[torch.nn.Module]) -> None:
        self._parts: dict[str, _ExtraState | _AddedEntries] = {}
        for index, model in enumerate(models):
            for path, module in model.named_modules(prefix=str(index)):
                if _adds_entries(module):
                    self._parts[f"{path}.state_dict"] = _AddedEntries(module)
                if _has_extra_state(module):
                    self._parts[path] = _ExtraState(module)

    @property
    def names(self) -> list[str]:
        return list(self._parts)

    def values(self) -> State:
        """Returns the state by name, without copying it. It calls the script's code, in this rank alone."""
        return {name: part.read() for name, part in self._parts.items()}

    def for_peer(self) -> State:
        """Returns copies, which a later forward pass does not change.

        A peer loads only types that cannot run code. Any other value is omitted with a warning, because the peer could
        otherwise never heal.
        """
        copies = {}
        for name, value in self.values().items():
            try:
                data, tensors = tensor_bytes.split(value)
                outline = tensor_bytes.join(data, [torch.empty(0)] * len(tensors))
                codec.deserialize(codec.serialize(outline), name)
            except (TransportError, pickle.PicklingError, TypeError, AttributeError) as error:
                warn(f"module_state:{type(value).__name__}", f"a healed replica lacks a module's state: {error}")
            else:
                copies[name] = tensor_bytes.join(data, [tensor.clone() for tensor in tensors])
        return copies

    def load(self, values: Mapping[str, Any]) -> None:
        """Loads those that are present. A state of an earlier release has none."""
        for name, part in self._parts.items():
            if name in values:
                part.load(values[name])
