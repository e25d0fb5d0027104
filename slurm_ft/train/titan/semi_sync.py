"""Sets up torchft's DiLoCo or LocalSGD for a `titan` replica.

A resume keeps DiLoCo's accumulated outer momentum. It takes the outer optimizer's settings from the current command,
and warns if they have changed.

tests/processes/train/test_titan.py compares a small Llama with DiLoCo in plain PyTorch, through a kill and a heal. The
weights agree to 1e-5 in float32 at every sync step.
"""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Any

import slurm_ft.train.patches.torchtitan_compat  # noqa: F401 - must precede torchtitan

# ruff: isort: split
import torch
from torchtitan.experiments.torchft.manager import maybe_semi_sync_training

from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.torchft_internals import fragments
from slurm_ft.train.replicas.local_sgd import retry_failed_syncs
from slurm_ft.train.state.shards import parameters_of
from slurm_ft.train.titan.fragments import Fragment, split
from slurm_ft.train.titan.replica import TitanReplica


def connect(trainer: TitanReplica) -> Any:
    """Returns a context that yields torchft's DiLoCo or LocalSGD, or else None."""
    tolerance = trainer.config.fault_tolerance
    parts = trainer.engine.model_parts
    if trainer.manager is None or tolerance.semi_sync_method is None:
        return contextlib.nullcontext()
    # A split by layer would leave a pipeline stage with empty fragments.
    by_module = None if trainer.engine.parallelism_context.pp_enabled else upstream.fragment_function(trainer.config)
    model = parts[0] if len(parts) == 1 else torch.nn.ModuleList(parts)
    if tolerance.semi_sync_method.lower() == "local_sgd":
        model = Fragment(model, taken=set())  # frozen weights may have 16 bits, in which their average would drift
    sync = maybe_semi_sync_training(
        tolerance,
        ft_manager=trainer.ft_manager,
        model=model,
        n_layers=len(getattr(trainer.engine.model_config, "layers", ())),
        optimizer=trainer.engine.optim.optimizers,
        fragment_fn=partial(split, by_module),
    )
    retry_failed_syncs(sync)
    for outer in (fragment.outer_optimizer for fragment in fragments(sync)):
        for group in outer.param_groups:
            group.update(lr=tolerance.outer_lr, momentum=tolerance.outer_momentum)
        # Zero momentum gives the same first step as none, and checkpoints and peers can load into it.
        for parameter in parameters_of(outer):
            outer.state[parameter]["momentum_buffer"] = torch.zeros_like(parameter)
    return sync
