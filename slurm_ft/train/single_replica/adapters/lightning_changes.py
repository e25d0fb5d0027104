"""Lightning's callbacks that change the model or the optimizer between epochs: SWA, fine-tuning and pruning.

A restart builds the model as it was before them, so only Lightning's checkpoints can resume such a training. This
module adds what those omit.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch.nn.utils import prune

from slurm_ft.train.single_replica.adapters.checkpoint_files import WITHOUT_MASKS
from slurm_ft.train.single_replica.patches import lightning as patches
from slurm_ft.train.state.shards import State
from slurm_ft.train.state.training_state import BUFFER, TrainingState

SWA = "StochasticWeightAveraging"
FINETUNING = "BaseFinetuning"
PRUNING = "ModelPruning"
FLAGS = "slurm_ft_flags"
"""The entry of a checkpoint that says which weights and batch statistics are being trained."""
PRUNED = "slurm_ft_pruned"
"""The entry that has, for each pruned weight, the trained tensor, its mask, and their product as last computed."""


def find_callbacks(pl: Any, trainer: Any, name: str) -> list[Any]:
    return [callback for callback in trainer.callbacks if isinstance(callback, getattr(pl.callbacks, name, ()))]


class ChangingState(TrainingState):
    """Provides the small state of a training whose parameter groups and masks depend on the epoch."""

    def __init__(self, found: TrainingState) -> None:
        super().__init__(found.modules, found.optimizers, found.extra_tensors, found.extra)
        self.own_values()  # fixes the order of the parameters' flags, before pruning reorders the parameters

    def signatures(self) -> list[tuple[str, str, tuple[int, ...]]]:
        """Only the checkpoint's fingerprint identifies this model."""
        return []

    def initial_tensors(self) -> dict[str, torch.Tensor]:
        pruned = (f"{index}.{name}" for index, module in enumerate(self.modules) for name in _pruned_weights(module))
        masks = {f"{BUFFER}{name}_mask" for name in pruned}
        return {name: tensor for name, tensor in super().initial_tensors().items() if name not in masks}


class EpochChanges:
    """Saves and restores what fine-tuning and pruning have done to the model."""

    def __init__(self, pl: Any, trainer: Any) -> None:
        self._pl = pl
        self._trainer = trainer
        self._pruned_by_script: set[str] = set()
        self._loaded: State = {}
        self._has_unfrozen = False

    def callbacks(self, name: str) -> list[Any]:
        return find_callbacks(self._pl, self._trainer, name)

    def describe(self) -> str:
        """Returns why only Lightning's checkpoints can resume this training, or ""."""
        if self.callbacks(PRUNING):
            return f"{PRUNING} changes the model between epochs, and only requested checkpoints have its masks"
        name = next(filter(self.callbacks, (SWA, FINETUNING)), "")
        return name and f"{name} changes the model or optimizer between epochs"

    def pruned(self) -> list[str]:
        """Returns the names of the weights that the callback has pruned."""
        names = _pruned_weights(self._trainer.lightning_module) if self.callbacks(PRUNING) else ()
        return [name for name in names if name not in self._pruned_by_script]

    def save(self, checkpoint: State, is_requested: bool) -> None:
        module = self._trainer.lightning_module
        if self.callbacks(FINETUNING):
            checkpoint[FLAGS] = {name: getattr(owner, flag) for name, owner, flag in _flags(module)}
        if not is_requested:  # the script's own checkpoints may be its result, and must not grow
            if self.pruned():
                checkpoint[WITHOUT_MASKS] = True
            return
        weights = checkpoint["state_dict"]
        for name in self.pruned():
            owner, attribute = _locate(module, name)
            original, mask, last = (getattr(owner, attribute + suffix).detach() for suffix in ("_orig", "_mask", ""))
            checkpoint.setdefault(PRUNED, {})[name] = original, mask.bool(), last
            if f"{name}_mask" in weights:  # Lightning loads them into a model that is not pruned
                weights[name] = weights.pop(f"{name}_orig") * weights.pop(f"{name}_mask")

    def load(self, checkpoint: State) -> None:
        self._loaded = {key: checkpoint[key] for key in (FLAGS, PRUNED, WITHOUT_MASKS) if key in checkpoint}

    def restore(self) -> None:
        """Precedes any training. The optimizer and DDP must have seen the model as the first attempt built it."""
        module = self._trainer.lightning_module
        self._pruned_by_script = set(_pruned_weights(module))
        pruned = self._loaded.get(PRUNED, {})
        for name, (_, mask, _) in pruned.items():
            owner, attribute = _locate(module, name)
            prune.custom_from_mask(owner, attribute, mask.to(getattr(owner, attribute).device))
        for callback in self.callbacks(PRUNING):
            # On the CPU, the first reset makes the weights share memory with their initial values, which then train.
            if pruned and patches.has_reset_weights(callback, self._trainer.current_epoch):
                callback.apply_lottery_ticket_hypothesis()
        for name, (original, _, _) in pruned.items():
            module.get_parameter(f"{name}_orig").data.copy_(original)
        saved_flags = self._loaded.get(FLAGS, {})
        frozen = (name for name, parameter in module.named_parameters() if not parameter.requires_grad)
        self._has_unfrozen = any(map(saved_flags.get, frozen))
        for name, owner, flag in _flags(module):
            if name in saved_flags:
                setattr(owner, flag, saved_flags[name])

    def end_replay(self) -> None:
        """The next pruning ranks the weights as they were in the last forward pass, which the replay has repeated."""
        for name, (_, _, last) in self._loaded.pop(PRUNED, {}).items():
            owner, attribute = _locate(self._trainer.lightning_module, name)
            setattr(owner, attribute, last.to(getattr(owner, attribute).device))

    def complete_averaging(self) -> None:
        """Lightning skips the loop after a checkpoint of the last epoch, and with it SWA's `on_train_end`."""
        trainer = self._trainer
        for callback in self.callbacks(SWA):
            if trainer.fit_loop.done and trainer.current_epoch - 1 == callback.swa_end:
                callback.on_train_end(trainer, trainer.lightning_module)

    def lacking(self) -> Iterator[str]:
        """Names what the loaded checkpoint omits."""
        if self.callbacks(FINETUNING) and FLAGS not in self._loaded:
            yield "the list of unfrozen layers"
        is_ddp = isinstance(self._trainer.model, torch.nn.parallel.DistributedDataParallel)
        if self._has_unfrozen and is_ddp and self._trainer.world_size > 1:
            # DDP ignores the weights that were frozen when it began. Once they train, each rank has its own.
            yield "the other ranks' unsynchronized copies of the unfrozen layers"
        if WITHOUT_MASKS in self._loaded:
            yield "the pruning masks"


def _pruned_weights(module: torch.nn.Module) -> list[str]:
    buffers = dict(module.named_buffers())
    names = (name.removesuffix("_orig") for name, _ in module.named_parameters() if name.endswith("_orig"))
    return [name for name in names if f"{name}_mask" in buffers]


def _locate(module: torch.nn.Module, name: str) -> tuple[torch.nn.Module, str]:
    path, _, attribute = name.rpartition(".")
    return module.get_submodule(path), attribute


def _flags(module: torch.nn.Module) -> Iterator[tuple[str, Any, str]]:
    """Yields the name, the owner and the attribute of each flag that fine-tuning sets."""
    for name, parameter in module.named_parameters():
        yield name, parameter, "requires_grad"
    for name, inner in module.named_modules():
        if hasattr(inner, "track_running_stats"):
            yield name, inner, "track_running_stats"
