"""Copies parts of a state: some entries of the script's `extra`, and some hyperparameters of the optimizers' groups.

A partial state has the form `{"extra": {name: state}, "groups": [values]}`. `ReplicatedState.load_partial` loads it.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from slurm_ft.train.patches.torch_internals import map_tensors
from slurm_ft.train.state.codec import SCALARS
from slurm_ft.train.state.shards import State, Stateful
from slurm_ft.train.state.training_state import Values

MAX_SMALL_VALUES = 1000
"""An entry of `extra` with more values is too expensive to copy at every step."""


class SmallEntries:
    """Copies what holds only a few scalars. An entry that was too large once is not read again."""

    def __init__(self) -> None:
        self._is_small: dict[str, bool] = {}

    def copy(self, extra: Mapping[str, Stateful], groups: list[State]) -> State:
        """Returns the partial state with the small entries of `extra`, and the scalars of `groups`."""
        entries = {}
        for name, part in extra.items():
            is_on_device = isinstance(part, torch.amp.GradScaler)
            may_be_small = self._is_small.get(name, not is_on_device)
            if not may_be_small:
                continue
            state = part.state_dict()
            self._is_small[name] = _is_small(state)
            if self._is_small[name]:
                entries[name] = copy.deepcopy(state)
        scalars = [{key: value for key, value in group.items() if type(value) in SCALARS} for group in groups]
        return {"extra": entries, "groups": scalars}


class Rollback:
    """A copy of the schedulers and weight averages after a failed step, because the script may advance them anyway.

    Other entries of `extra` may count batches, so they stay as the script leaves them.
    """

    def __init__(self, extra: Mapping[str, Stateful], groups: list[State]) -> None:
        self._entries: dict[str, Callable[[], State]] = {}
        for name, part in extra.items():
            state = part.state_dict()
            if is_scheduler(part) or _has_float_tensors(state):
                self._entries[name] = _copy_to_host(state)
        scheduled = groups if any(map(is_scheduler, extra.values())) else []
        options = [{key: value for key, value in group.items() if key != "params"} for group in scheduled]
        self._groups = copy.deepcopy(options)

    def partial_state(self) -> State:
        """Returns the copy, with its tensors back on their devices."""
        return {"extra": {name: restore() for name, restore in self._entries.items()}, "groups": self._groups}


def _copy_to_host(state: State) -> Callable[[], State]:
    """Copies a state to host memory, since the device may have no room. Returns a function that copies it back."""
    devices = {}

    def to_host(tensor: torch.Tensor) -> torch.Tensor:
        on_host = tensor.detach().to("cpu", copy=True)
        devices[on_host] = tensor.device
        return on_host

    copied = map_tensors(to_host, state)
    return lambda: map_tensors(lambda tensor: tensor.to(devices[tensor], copy=True), copied)


def is_scheduler_or_scaler(part: Stateful) -> bool:
    return is_scheduler(part) or isinstance(part, torch.amp.GradScaler)


def may_be_position(part: Stateful) -> bool:
    """Returns whether an entry of `extra` may hold the position of the script's own data."""
    if isinstance(part, Values):
        return part.has_counter()
    if is_scheduler_or_scaler(part):
        return False
    return not _has_float_tensors(part.state_dict())


def _is_small(state: State) -> bool:
    values = list(leaves(state))
    return len(values) <= MAX_SMALL_VALUES and all(type(value) in SCALARS for value in values)


def _has_float_tensors(state: State) -> bool:
    return any(torch.is_tensor(value) and value.is_floating_point() for value in leaves(state))


def is_scheduler(part: Stateful) -> bool:
    return isinstance(part, LRScheduler) or hasattr(part, "optimizer")


def leaves(value: Any) -> Iterator[Any]:
    """Yields the values inside nested mappings, lists and tuples."""
    if isinstance(value, Mapping):
        for item in value.values():
            yield from leaves(item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from leaves(item)
    else:
        yield value
