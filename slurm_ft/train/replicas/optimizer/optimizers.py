"""Presents several optimizers as one."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from slurm_ft.errors import UsageError
from slurm_ft.train.state.shards import State

ONE_WRAPPER = "pass all optimizers to one wrapper, `ReplicatedOptimizer(model, [first, second])`, and step only that"


class OptimizerList:
    """Steps optimizers in order. `defaults` has the options that all of them know, for schedulers."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self._optimizers = optimizers
        first = optimizers[0].defaults
        self.defaults = {key: first[key] for key in first if all(key in other.defaults for other in optimizers)}

    @property
    def param_groups(self) -> list[State]:
        return [group for optimizer in self._optimizers for group in optimizer.param_groups]

    @property
    def state(self) -> Mapping[torch.Tensor, Any]:
        return ChainMap(*(dict(optimizer.state) for optimizer in self._optimizers))

    def add_param_group(self, group: State) -> None:
        raise UsageError("this ReplicatedOptimizer has several optimizers: call add_param_group() on one of them")

    def zero_grad(self, set_to_none: bool = True) -> None:
        for optimizer in self._optimizers:
            optimizer.zero_grad(set_to_none)

    def step(self) -> None:
        for optimizer in self._optimizers:
            optimizer.step()

    def state_dict(self) -> State:
        return {"optimizers": [optimizer.state_dict() for optimizer in self._optimizers]}

    def load_state_dict(self, state: State) -> None:
        for optimizer, own in zip(self._optimizers, state["optimizers"], strict=True):
            optimizer.load_state_dict(own)
