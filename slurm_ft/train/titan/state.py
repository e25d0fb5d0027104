"""The training state of a torchtitan trainer, in the form that peers and `titan`'s own checkpoints get."""

from __future__ import annotations

from collections.abc import Iterable

import torch

from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.state.shards import State, Stateful, local_shard, module_buffers, parameters_of
from slurm_ft.train.state.training_state import TrainingState


def create_optimizer_state(optimizer: torch.optim.Optimizer) -> None:
    """Allocates the optimizer's state before training, so that a peer's can be received in place."""
    if optimizer.state:
        return
    upstream.init_optim_state(optimizer)
    for state in optimizer.state.values():
        if "step" in state:  # that took a step with zero gradients, which would shift Adam's bias correction
            state["step"] *= 0


class TitanState(TrainingState):
    """A trainer's weights, inner optimizers, learning rate schedule and counters.

    The keys of `state_dict` are a stored format (saves.py).
    """

    def __init__(
        self,
        parts: Iterable[torch.nn.Module],
        optimizers: Iterable[torch.optim.Optimizer],
        schedules: Stateful,
        counters: Stateful,
    ) -> None:
        super().__init__(parts, optimizers, extra={"schedules": schedules, "train": counters})

    def state_dict(self) -> State:
        """Returns this rank's live shards, without a collective.

        It copies only the buffers and the modules' other state, because a forward pass may change those while a peer
        reads them.
        """
        model = self.weights()
        for part, weights in zip(self.modules, model, strict=True):
            weights.update({name: weights[name].clone() for name in module_buffers(part)})
        optimizers = [
            {"groups": groups, "tensors": _shards(optimizer)}
            for optimizer, groups in zip(self.optimizers, self.hyperparameters(), strict=True)
        ]
        # Activation checkpointing changes the names, and may differ between jobs.
        modules = {upstream.canonical_fqn(name): value for name, value in self.module_state.for_peer().items()}
        return {"model": model, "modules": modules, "optimizers": optimizers, **self.extra_state()}

    def load_state_dict(self, state: State) -> None:
        """Loads in place, because the keeper may own the memory. Raises ValueError for another model's state."""
        self.load_weights(state["model"])
        self.load_modules(state.get("modules", {}))
        self.load_hyperparameters([optimizer["groups"] for optimizer in state["optimizers"]])
        for optimizer, received in zip(self.optimizers, state["optimizers"], strict=True):
            _load_shards(optimizer, received["tensors"])
        self.load_extra_state(state)

    def load_modules(self, saved: State) -> None:
        keys = {name: upstream.canonical_fqn(name) for name in self.module_state.names}
        self.module_state.load({name: saved[key] for name, key in keys.items() if key in saved})

    def named_weights(self) -> dict[str, torch.Tensor]:
        """Returns the parameters and persistent buffers with their sharding, by their names in the whole model."""
        parts = [self.parameters(part) | module_buffers(part) for part in self.modules]
        return {upstream.canonical_fqn(name): tensor for part in parts for name, tensor in part.items()}


@torch.no_grad()  # type: ignore[untyped-decorator]
def _shards(optimizer: torch.optim.Optimizer) -> list[State]:
    upstream.init_optim_state(optimizer)
    return [
        {key: local_shard(value) for key, value in optimizer.state[parameter].items()}
        for parameter in parameters_of(optimizer)
    ]


@torch.no_grad()  # type: ignore[untyped-decorator]
def _load_shards(optimizer: torch.optim.Optimizer, shards: list[State]) -> None:
    upstream.init_optim_state(optimizer)
    for parameter, received in zip(parameters_of(optimizer), shards, strict=True):
        own = optimizer.state[parameter]
        for key, value in received.items():
            if isinstance(own.get(key), torch.Tensor):
                local_shard(own[key]).copy_(value)
            else:
                own[key] = value
