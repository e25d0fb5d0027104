"""The state of a torchtitan trainer that a healing peer receives: this rank's shards, read without collectives or
copies."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.state import shards
from slurm_ft.train.state.shards import State, local_shard


def model_state(parts: list[torch.nn.Module]) -> list[State]:
    return [shards.model_state(part) for part in parts]


def load_model_state(parts: list[torch.nn.Module], state: list[State]) -> None:
    """Copies the result of `model_state` into the model. Raises ValueError if it belongs to another model."""
    for part, received in zip(parts, state, strict=True):
        shards.load_model_state(part, received)


def create_optimizer_state(optimizer: torch.optim.Optimizer) -> None:
    """Allocates the optimizer's state before training, so that a peer's can be received in place."""
    if optimizer.state:
        return
    upstream.init_optim_state(optimizer)
    for state in optimizer.state.values():
        if "step" in state:  # that took a step with zero gradients, which would shift Adam's bias correction
            state["step"] *= 0


def optimizer_state(optimizer: torch.optim.Optimizer) -> State:
    """Returns this rank's shards of the optimizer state, and the current hyperparameters."""
    upstream.init_optim_state(optimizer)
    groups = [{key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups]
    with torch.no_grad():
        tensors = [
            {key: local_shard(value) for key, value in optimizer.state[parameter].items()}
            for group in optimizer.param_groups
            for parameter in group["params"]
        ]
    return {"groups": groups, "tensors": tensors}


def load_optimizer_state(optimizer: torch.optim.Optimizer, state: State) -> None:
    upstream.init_optim_state(optimizer)
    for group, received in zip(optimizer.param_groups, state["groups"], strict=True):
        group.update(received)
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    with torch.no_grad():
        for parameter, received in zip(parameters, state["tensors"], strict=True):
            own = optimizer.state[parameter]
            for key, value in received.items():
                if isinstance(own.get(key), torch.Tensor):
                    local_shard(own[key]).copy_(value)
                else:
                    own[key] = value


class PeerState:
    """A trainer's weights, optimizers, learning rate schedule and step. `state_dict` copies only the buffers,
    which a forward pass may change while a peer reads them."""

    def __init__(
        self, parts: list[torch.nn.Module], optimizers: Iterable[torch.optim.Optimizer], schedules: Any, trainer: Any
    ) -> None:
        self._parts = parts
        self._optimizers = optimizers
        self._schedules = schedules
        self._trainer = trainer

    def state_dict(self) -> State:
        model = model_state(self._parts)
        for part, state in zip(self._parts, model, strict=True):
            state.update({name: state[name].clone() for name in shards.module_buffers(part)})
        return {
            "model": model,
            "optimizers": [optimizer_state(optimizer) for optimizer in self._optimizers],
            "schedules": self._schedules.state_dict(),
            "train": self._trainer.state_dict(),
        }

    def load_state_dict(self, state: State) -> None:
        load_model_state(self._parts, state["model"])
        for optimizer, received in zip(self._optimizers, state["optimizers"], strict=True):
            load_optimizer_state(optimizer, received)
        self._schedules.load_state_dict(state["schedules"])
        self._trainer.load_state_dict(state["train"])
