"""Starts a training from a save of another run (`checkpoint.initial_load_path`), with any parallelism."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Collection
from pathlib import Path

import torch

from slurm_ft.train.patches.torch_internals import map_tensors
from slurm_ft.train.patches.torchft_internals import fragments
from slurm_ft.train.recovery import stamp
from slurm_ft.train.recovery.stamp import Stamp
from slurm_ft.train.runtime import refusal
from slurm_ft.train.titan import saves
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.save_reader import OUTER_MOMENTUM, OpenedSave
from slurm_ft.train.titan.verification import parameter_names


def load(trainer: TitanReplica, folder: Path, parts: Collection[str], is_wanted: Callable[[str], bool]) -> Stamp | None:
    """Loads the wanted weights, and torchtitan's other states that `parts` names. Returns any stamp to verify."""
    with contextlib.ExitStack() as stack:
        save = OpenedSave(folder, stack)
        first = save.files[0]
        for name, tensor in trainer.state.named_weights().items():
            if is_wanted(name):
                save.fill(tensor, name)
        for file in reversed(save.files):
            trainer.state.load_modules(map_tensors(file.read, file.state["user"]["titan"].get("modules", {})))
        if "optimizer" in parts:
            _load_optimizers(trainer, save)
        if "train_state" in parts:  # the learning rate follows from its step
            trainer.load_state_dict(map_tensors(first.read, first.state["user"]["titan"]["train"]))
            trainer.dataloader.load_token_count(first.state["user"].get("data", {}))
        if "dataloader" in parts:
            _load_position(trainer, save)
    text = first.state.get(stamp.KEY)
    saved = Stamp.from_json(text, str(folder)) if text else None
    if saved is None:
        return None
    # Its fingerprints are of the writer's own weights, and reading has compared the files' checksums instead.
    return dataclasses.replace(saved, tensors={})


def _load_optimizers(trainer: TitanReplica, save: OpenedSave) -> None:
    names = parameter_names(trainer)
    for optimizer in trainer.state.optimizers:
        for parameter, entry in optimizer.state.items():
            for kind, value in entry.items():
                if torch.is_tensor(value):
                    save.fill(value, names[parameter], kind)
                else:
                    entry[kind] = save.value(names[parameter], kind)
    for fragment in fragments(trainer.sync):
        for parameter, entry in fragment.outer_optimizer.state.items():
            if save.has(names[parameter], OUTER_MOMENTUM):  # the other run may have had another mode
                save.fill(entry["momentum_buffer"], names[parameter], OUTER_MOMENTUM)


def _load_position(trainer: TitanReplica, save: OpenedSave) -> None:
    for rank, file in enumerate(save.files):
        if file.state.get("data_parallel", (rank, len(save.files))) == trainer.data_parallel:
            saves.restore_position(trainer, file.state["user"])
            return
    refusal.refuse(
        f"the data position in {save.folder} does not fit {trainer.data_parallel[1]} data-parallel ranks per replica",
        "keep the data-parallel degree, or restart the data with --checkpoint.exclude_from_loading dataloader",
    )
