"""The training state that must be equal in all replicas, as a peer receives it."""

from __future__ import annotations

import contextlib
import weakref
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from slurm_ft.errors import UsageError
from slurm_ft.train.recovery.conditions import Conditions
from slurm_ft.train.recovery.rollbacks import Rollbacks
from slurm_ft.train.recovery.stamp import Stamp
from slurm_ft.train.replicas.collectives import checksum
from slurm_ft.train.replicas.optimizer import json_values
from slurm_ft.train.replicas.optimizer.optimizers import ONE_WRAPPER
from slurm_ft.train.replicas.optimizer.partial_states import Rollback, SmallEntries, leaves
from slurm_ft.train.replicas.optimizer.scaling import LossScale
from slurm_ft.train.replicas.optimizer.schedulers import RateHistory, Schedulers
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.state.buffers import StepBuffers
from slurm_ft.train.state.codec import SCALARS
from slurm_ft.train.state.shards import (
    State,
    Stateful,
    load_optimizer_state,
    local_shard,
    optimizer_state,
    parameters_of,
)
from slurm_ft.train.state.training_state import TrainingState, Values, is_plain_dict


class ReplicatedState(TrainingState):
    """A model, its optimizers and schedulers, the script's `extra` objects, the loss scale and the data position.

    Attributes:
        declared: The script's `optimizer.extra`.
        data: The loaders' positions at the last commit, as JSON values that are replaced and never modified.
        samplers: The StepSamplers, whose positions also advance in steps that do not commit.
        buffers: Set while a GlobalBatchLoader computes a step.
        ended_total: In a final model, the total of the `optimizer.steps` that has ended with it, maybe by a `break`.
        was_loaded: Whether it has come from a checkpoint.
        loaded_rollbacks: How many of the run's `rollbacks` preceded the state that was loaded.
        is_checked: False if the training began with a release that lacked the refusals of gradient_order.py and
            unsaved_state.py. They must not strand it.
    """

    def __init__(
        self, model: torch.nn.Module, optimizers: Sequence[torch.optim.Optimizer], extra: dict[str, Any]
    ) -> None:
        super().__init__([model], optimizers, extra=extra)
        self.model = model
        # FSDP swaps a module's parameters during a pass, and peers read the state then.
        self._named = dict(model.named_parameters())
        self._device = self.optimized()[0].device
        self.loss_scale = LossScale()
        self.schedulers = Schedulers(self._groups, lambda: list(self.extra.values()))
        self.rates = RateHistory()
        self.data: State = {}
        self.is_checked = True
        self.loaders = KnownLoaders()
        self.samplers: weakref.WeakSet[Any] = weakref.WeakSet()
        self.buffers: StepBuffers | None = None
        self.ended_total: int | None = None
        self.was_loaded = False
        self.rollbacks = Rollbacks()
        self.loaded_rollbacks = self.rollbacks.count()
        self._received: State = {}  # the `positions` of the peer that has healed this rank
        self._waiting_dicts: State = {}  # see `load_dicts`
        self._small_entries = SmallEntries()
        self._rollback: Rollback | None = None
        self._reserved: list[dict[int, State]] = []  # see `reserve`

    @property
    def extra(self) -> dict[str, Stateful]:
        """The entries of `declared`, with `state_dict` and `load_state_dict` also for a plain dict."""
        return {name: Values(part) if is_plain_dict(part) else part for name, part in self.declared.items()}

    @extra.setter
    def extra(self, extra: dict[str, Any]) -> None:
        self.declared = extra

    def device(self) -> torch.device:
        return self._device

    def optimized(self) -> list[torch.Tensor]:
        """Returns the parameters of all optimizers, each once."""
        return list(dict.fromkeys(p for optimizer in self.optimizers for p in parameters_of(optimizer)))

    def _groups(self) -> list[State]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def parts(self) -> dict[str, Stateful]:
        """Returns the objects in `extra` and the adopted schedulers."""
        return self.extra | self.schedulers.adopted()

    def parameters(self, module: torch.nn.Module) -> dict[str, torch.Tensor]:
        """Returns the parameters by name, also those that only an optimizer has, such as a loss's temperature."""
        known = set(self._named.values())
        others = (parameter for parameter in self.optimized() if parameter not in known)
        return self._named | {f"<optimizer>.{number}": parameter for number, parameter in enumerate(others)}

    def weights(self) -> list[State]:
        """Returns the parameters and buffers. In a step of a GlobalBatchLoader, buffers are as before its passes."""
        [shards] = super().weights()
        return [shards | (self.buffers.before if self.buffers else {})]

    def load_weights(self, weights: list[State]) -> None:
        super().load_weights(weights)
        if self.buffers:
            self.buffers.assign(self.buffers.before)

    def check_extra(self) -> None:
        """Raises UsageError for objects in `extra` that would differ between ranks or replicas."""
        info = RankInfo.from_environ()
        replicas = info.replicas
        ranks = info.ranks
        for name, part in self.extra.items():
            if isinstance(part, torch.optim.Optimizer):
                if replicas > 1 and not set(parameters_of(part)) <= set(self.optimized()):
                    raise UsageError(f"the gradients of extra[{name!r}] are not averaged: {ONE_WRAPPER}")
            elif isinstance(part, torch.utils.data.DataLoader):
                streams = isinstance(part.dataset, torch.utils.data.IterableDataset)
                differs_between_ranks = streams and ranks > 1
                if replicas > 1 or differs_between_ranks:
                    raise UsageError(
                        f"extra[{name!r}] would get another rank's data position after a restart: remove it from "
                        "`extra`, and iterate over `slurm_ft.train.StreamLoader(loader, optimizer)`"
                    )

    def readable_during_pass(self) -> bool:
        """Returns whether another thread may call `for_peer` during a backward pass.

        FSDP1 moves the parameters' data then. FSDP2 reshards in `state_dict()`, which an EMA that contains the model
        would call.
        """
        if self.module_state.names:  # a pass may be in the middle of changing it
            return False
        modules = set(self.model.modules())
        if any(isinstance(module, torch.distributed.fsdp.FullyShardedDataParallel) for module in modules):
            return False
        sharded = {module for module in modules if isinstance(module, torch.distributed.fsdp.FSDPModule)}
        holders = [part for part in self.extra.values() if isinstance(part, torch.nn.Module)]
        return all(sharded.isdisjoint(holder.modules()) for holder in holders)

    # -- the whole state

    def positions(self) -> State:
        """Returns the samplers' positions behind the batches of the current step."""
        return self._received | {key: value for sampler in self.samplers for key, value in sampler.position().items()}

    def has_data_position(self) -> bool:
        has_loader = any(isinstance(part, torch.utils.data.DataLoader) for part in self.extra.values())
        return bool(self.data or self.samplers or has_loader)

    def end_step(self, committed: bool) -> None:
        """Records the data positions after a commit, or the state to roll back to after a failed step."""
        if committed:
            self.data = self.data | self.positions()
        else:
            self._mark_rollback()
        self._received = {}
        for sampler in self.samplers:
            sampler.end_step()

    def loop_state(self) -> State:
        """Returns the JSON values that a checkpoint needs besides the script's own objects."""
        return {
            "is_checked": self.is_checked,
            "data": self.data,
            "scaler": self.loss_scale.state_dict(),
            "schedulers": self.schedulers.state_dict(),
            "rates": self.rates.state_dict(),
            "ended_total": self.ended_total,
            "rollbacks": self.rollbacks.count(),
        }

    def encoded_dicts(self) -> State:
        """Returns the plain dicts of `extra` as JSON values, for a checkpoint in the script's own format."""
        return {name: json_values.encode(dict(part)) for name, part in self.declared.items() if is_plain_dict(part)}

    def load_dicts(self, encoded: State) -> None:
        """Loads the result of `encoded_dicts`. A dict that the script declares only later waits for the next call."""
        self._waiting_dicts |= encoded
        for name, part in self.declared.items():
            if name in self._waiting_dicts and is_plain_dict(part):
                part.update(json_values.decode(self._waiting_dicts.pop(name), dict(part)))

    @contextlib.contextmanager
    def marked_as_end(self, total: int | None) -> Iterator[None]:
        """Sets `ended_total` for the enclosed write alone, because the script's loop may still go on."""
        before = self.ended_total
        self.ended_total = total
        try:
            yield
        finally:
            self.ended_total = before

    def load_loop_state(self, state: State) -> None:
        self.data = state.get("data", {})
        self.ended_total = state.get("ended_total")
        self.loaded_rollbacks = state.get("rollbacks", 0)
        self._rollback = None
        self.is_checked = state.get("is_checked", False)
        self.loss_scale.load_state_dict(state.get("scaler", {}))
        self.rates.load_state_dict(state.get("rates", {}))
        self.schedulers.load_state_dict(state.get("schedulers"))
        for sampler in self.samplers:
            sampler.seek(self._received)

    def for_peer(self) -> State:
        """Returns the whole state for a heal. It shares its tensors with the model and the optimizers."""
        names = {parameter: name for name, parameter in self.parameters(self.model).items()}
        optimizers = [optimizer_state(optimizer) for optimizer in self.optimizers]
        for state, reserved in zip(optimizers, self._reserved, strict=False):
            state["state"] = reserved

        def names_by_group(optimizer: torch.optim.Optimizer) -> list[list[str]]:
            return [[names[parameter] for parameter in group["params"]] for group in optimizer.param_groups]

        return {
            "model": self.weights(),
            "modules": self.module_state.for_peer(),
            "optimizers": optimizers,
            "groups": [names_by_group(optimizer) for optimizer in self.optimizers],
            "trainable": [name for parameter, name in names.items() if parameter.requires_grad],
            "extra": self.extra_state(),
            "loop": self.loop_state(),
            "positions": self.positions(),
        }

    def load_from_peer(self, state: State) -> None:
        """Loads the result of a peer's `for_peer`."""
        self.rollbacks.require_same(state["loop"].get("rollbacks", 0))
        self.schedulers.begin_training()
        self.load_weights(state["model"])
        self.module_state.load(state["modules"])
        # The peer may have unfrozen layers at a step that this process never ran.
        parameters = self.parameters(self.model)
        trainable = set(state["trainable"])
        for name, parameter in parameters.items():
            parameter.requires_grad_(name in trainable)
        for optimizer, groups, own in zip(self.optimizers, state["groups"], state["optimizers"], strict=True):
            for names in groups[len(optimizer.param_groups) :]:
                optimizer.add_param_group({"params": [parameters[name] for name in names]})
            load_optimizer_state(optimizer, own)
        self.load_extra_state(state["extra"])
        self._received = state["positions"]
        self.load_loop_state(state["loop"])

    def moments(self) -> list[dict[str, torch.dtype]]:
        """Returns for each optimizer the names and dtypes of the state tensors that have their parameter's shape."""
        return [moment_dtypes(optimizer) for optimizer in self.optimizers]

    def reserve(self, moments: Sequence[Mapping[str, torch.dtype]]) -> None:
        """Allocates the optimizers' state if none has stepped yet, so that a peer's state arrives in place.

        `moments` is the result of the peer's `moments`. If it is empty, the memory is released.
        """
        if not moments or any(optimizer.state for optimizer in self.optimizers):
            self._reserved = []
            return
        pairs = zip(self.optimizers, moments, strict=False)
        self._reserved = [allocate_moments(optimizer, dtypes) for optimizer, dtypes in pairs]

    def digests(self) -> dict[str, float]:
        """Returns a number for each part of the state, by the name that a message gives it. It waits for the device."""
        values: State = {"the weights": self.optimized()}
        values |= {f"extra[{name!r}]": state for name, state in self.extra_state().items()}
        values["the scheduler"] = sorted(self.schedulers.state_dict().items())
        checksums = {name: self._digest_of(list(leaves(value))) for name, value in values.items()}
        return checksums | {"the learning rate": self.learning_rate()}

    def parameter_digest(self) -> int:
        """Returns a checksum of all parameters, including the frozen ones. It waits for the device."""
        return self._digest_of(list(self.parameters(self.model).values()))

    def _digest_of(self, values: list[Any]) -> int:
        tensors = [local_shard(value) for value in values if torch.is_tensor(value)]
        sums = [checksum(tensor).to(self._device) for tensor in tensors if _has_checksum(tensor)]
        scalars = [value for value in values if isinstance(value, SCALARS)]
        return zlib.crc32(repr([scalars, torch.stack(sums).tolist() if sums else []]).encode())

    def learning_rate(self) -> float:
        """Returns the sum of the learning rates, except those on a device."""
        return float(sum(group["lr"] for group in self._groups() if isinstance(group.get("lr"), int | float)))

    # -- parts of the state

    def small_state(self) -> State:
        """Returns a copy of the hyperparameters and of the entries of `extra` that hold only a few scalars."""
        return self._small_entries.copy(self.extra, self._groups())

    def load_partial(self, state: State) -> None:
        """Loads some of the `parts` and some hyperparameters, in the form that `small_state` returns."""
        parts = self.parts()
        for name, value in state["extra"].items():
            if name in parts:  # the script may have dropped a scheduler since
                parts[name].load_state_dict(value)
        for group, values in zip(self._groups(), state["groups"], strict=False):
            for key, value in values.items():
                if torch.is_tensor(group.get(key)):
                    group[key].copy_(value)
                else:
                    group[key] = value

    def _mark_rollback(self) -> None:
        """Remembers what the script may advance although the step has failed."""
        self._rollback = Rollback(self.parts(), self._groups())
        self.loss_scale.ignore_next_update()

    def restore_schedulers(self) -> None:
        """Gives the adopted schedulers their states from a checkpoint that was loaded before the training began."""
        if options := self.schedulers.restore():
            self.load_partial({"extra": {}, "groups": options})

    def roll_back(self, final: bool = True) -> None:
        """Returns to the state of the last commit, which a checkpoint may have brought.

        That undoes what the script has advanced since a failed step. If not `final`, it may still advance more.
        """
        self.restore_schedulers()
        if self._rollback is not None:
            self.load_partial(self._rollback.partial_state())
        if final:
            self._rollback = None
            self.schedulers.begin_training()


def _has_checksum(tensor: torch.Tensor) -> bool:
    return type(tensor) is torch.Tensor and tensor.numel() > 0 and not tensor.is_sparse


class KnownLoaders:
    """What identifies the data of an optimizer's GlobalBatchLoaders and StepSamplers.

    It shows if a restarted script gives its loaders other data than the script that wrote the checkpoint.

    A script may create them before or after it loads a checkpoint, so the comparison waits for the first step. One that
    trains in stages has several, and may resume with one that the checkpoint has not seen: it is not compared.
    """

    def __init__(self) -> None:
        self._first: Conditions | None = None
        self._has_several = False
        self._expected: tuple[Stamp, str] | None = None

    def add(self, conditions: Conditions) -> None:
        if self._first is None:
            self._first = conditions
        self._has_several |= conditions != self._first

    def conditions(self) -> Conditions:
        """Returns what identifies the data. That is nothing without a loader, or with loaders of different data."""
        if self._first is None or self._has_several:
            return {}
        return self._first

    def expect(self, saved: Stamp, path: str) -> None:
        """Remembers the stamp of a checkpoint that was just loaded, for `verify`."""
        self._expected = saved, path
        self._has_several |= not saved.conditions  # this process may skip the earlier stages

    def verify(self) -> None:
        """Compares the loaders with the loaded checkpoint, once. Call it before each sync step.

        In an automatic restart with other data, rank 0 ends the replica before its vote.
        """
        if self._expected is None:
            return
        saved, path = self._expected
        self._expected = None
        if RankInfo.from_environ().rank == 0:
            saved.require_no(saved.changes(self.conditions()), path)


def moment_dtypes(optimizer: torch.optim.Optimizer) -> dict[str, torch.dtype]:
    """Returns the names and dtypes of the moments of the first parameter that has a state and is no scalar.

    The moments are the tensors of that state that have their parameter's shape.
    """
    for parameter, state in optimizer.state.items():
        if torch.is_tensor(parameter) and parameter.ndim and state:
            shape = parameter.shape
            return {key: value.dtype for key, value in state.items() if torch.is_tensor(value) and value.shape == shape}
    return {}


def allocate_moments(optimizer: torch.optim.Optimizer, dtypes: Mapping[str, torch.dtype]) -> dict[int, State]:
    """Returns uninitialized moments for each trainable parameter, by its number in the optimizer."""
    moments = {}
    for number, parameter in enumerate(parameters_of(optimizer)):
        if parameter.requires_grad:
            shard = local_shard(parameter)
            moments[number] = {key: torch.empty_like(shard, dtype=dtype) for key, dtype in dtypes.items()}
    return moments
