"""Sets up torchft's DiLoCo or LocalSGD for a `titan` replica."""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Any

import slurm_ft.train.patches.torchtitan_compat  # noqa: F401 - must precede torchtitan

# ruff: isort: split
import torch
from torchtitan.experiments.torchft.manager import maybe_semi_sync_training

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.torchft_internals import fragments
from slurm_ft.train.replicas.local_sgd import retry_failed_syncs
from slurm_ft.train.state.shards import parameters_of
from slurm_ft.train.titan.replica import Replica


def connect(trainer: Replica) -> Any:
    """Returns a context that yields torchft's DiLoCo or LocalSGD, or else None."""
    tolerance = trainer.config.fault_tolerance
    parts = trainer.model_parts
    if trainer.manager is None or tolerance.semi_sync_method is None:
        return contextlib.nullcontext()
    sync = maybe_semi_sync_training(
        tolerance,
        ft_manager=trainer.ft_manager,
        model=parts[0] if len(parts) == 1 else torch.nn.ModuleList(parts),
        n_layers=len(getattr(trainer.model_config, "layers", ())),
        optimizer=trainer.optimizers,
        fragment_fn=partial(_split, trainer),
    )
    retry_failed_syncs(sync)
    # Zero momentum gives the same first step as none, and checkpoints and peers can load into it.
    for outer in (fragment.outer_optimizer for fragment in fragments(sync)):
        for parameter in parameters_of(outer):
            outer.state[parameter]["momentum_buffer"] = torch.zeros_like(parameter)
    return sync


def _split(trainer: Replica, model: torch.nn.Module, tolerance: Any, layers: int) -> list[torch.nn.Module]:
    """Returns DiLoCo's fragments, which together hold every trainable parameter of this rank."""
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    count = tolerance.num_fragments
    split = trainer.config.model_spec.fragment_fn
    if count == 1:
        return [model]
    if split is None or trainer.parallel_dims.pp_enabled:  # a split by layer would leave a stage with empty fragments
        if len(trainable) < count:
            raise UsageError(f"this rank has {len(trainable)} parameters for {count} fragments", "lower --fragments")
        return [torch.nn.ParameterList(trainable[first::count]) for first in range(count)]
    modules: list[torch.nn.Module] = split(model, tolerance, layers)
    covered = {parameter for module in modules for parameter in module.parameters()}
    if rest := [parameter for parameter in trainable if parameter not in covered]:
        modules[-1] = torch.nn.ModuleList([modules[-1], torch.nn.ParameterList(rest)])
    return modules
