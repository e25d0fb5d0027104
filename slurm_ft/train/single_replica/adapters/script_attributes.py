"""Looks at the plain attributes of a script's callbacks and modules, which no `state_dict` covers."""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch

FRAMEWORKS = ("transformers.", "trl.", "lightning.", "pytorch_lightning.", "slurm_ft.")
MAX_ITEMS = 20_000
"""Limits the search in one attribute, which may hold a whole data set."""
LENGTH = "length of "
Numbers = tuple[dict[str, float], dict[str, float]]
"""An object's numbers when its training started, and now."""


class Counters:
    """The numbers that training has changed in objects that have `on_save_checkpoint` hooks.

    Those hooks may be slow or write files, so they cannot run at each step. But by the time of a failure, a counter
    that they store has advanced beyond the last step, and the replay of that step advances it again. The same holds
    for the length of a list, such as a history of the loss.
    """

    def __init__(self, owners: Sequence[Any]) -> None:
        names = [type(owner).__name__ for owner in owners]
        self._owners = {f"{name}.{names[:index].count(name)}": owners[index] for index, name in enumerate(names)}
        self._initial = {key: _numbers(owner) for key, owner in self._owners.items()}

    def state_dict(self) -> dict[str, Numbers]:
        return {key: (self._initial[key], _numbers(owner)) for key, owner in self._owners.items()}

    def load_state_dict(self, state: Mapping[str, Numbers]) -> None:
        """A number that neither process has changed is a setting, for which the script's new value holds."""
        for key in self._owners.keys() & state.keys():
            owner = self._owners[key]
            first, saved = state[key]
            current = _numbers(owner)
            for name in saved.keys() | current.keys():
                is_setting = first.get(name) == saved.get(name) and self._initial[key].get(name) == current.get(name)
                if is_setting:
                    continue
                if name.startswith(LENGTH):
                    if name in saved and name in current:
                        del vars(owner)[name.removeprefix(LENGTH)][int(saved[name]) :]
                elif name in saved:
                    vars(owner)[name] = saved[name]
                elif hasattr(type(owner), name):  # it still had the class's value
                    del vars(owner)[name]


def _numbers(owner: Any) -> dict[str, float]:
    lengths = {LENGTH + name: len(value) for name, value in vars(owner).items() if type(value) is list}
    return {name: value for name, value in vars(owner).items() if type(value) in (int, float)} | lengths


def copies_of_weights(callbacks: Iterable[Any], model: torch.nn.Module) -> Iterator[str]:
    """Names the attributes in which the script's callbacks hold something like the best or the initial weights."""
    own = [callback for callback in callbacks if not type(callback).__module__.startswith(FRAMEWORKS)]
    if not own:
        return
    parameters = [parameter for parameter in model.parameters() if not torch.nn.parameter.is_lazy(parameter)]
    trained = sum(parameter.numel() for parameter in parameters if parameter.requires_grad)
    shapes = {parameter.shape for parameter in parameters}
    originals = set(map(id, parameters))
    for callback in own:
        for name, value in list(getattr(callback, "__dict__", {}).items()):
            tensors = [each for each in _tensors_in(value) if id(each) not in originals and each.shape in shapes]
            if 2 * sum(tensor.numel() for tensor in tensors) >= trained > 0:
                yield f"{type(callback).__name__}.{name}"


def _tensors_in(value: Any) -> Iterator[torch.Tensor]:
    """Opens only modules and built-in containers. Reading another mapping, such as a config, may run code."""
    waiting = [value]
    for item in itertools.islice(waiting, MAX_ITEMS):  # which grows meanwhile
        room = max(0, MAX_ITEMS - len(waiting))
        if isinstance(item, torch.Tensor) and not torch.nn.parameter.is_lazy(item):
            yield item
        elif isinstance(item, torch.nn.Module):
            waiting += itertools.islice(item.parameters(), room)
        elif type(item) in (dict, OrderedDict, list, tuple):
            waiting += itertools.islice(item.values() if isinstance(item, dict) else item, room)
