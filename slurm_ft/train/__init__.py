"""What runs inside a rank. Imports nothing of the controller's side, and no torch by itself.

import slurm_ft.train
kept = slurm_ft.train.keep(model=model, optimizer=optimizer)     see slurm_ft.train.kept
optimizer = slurm_ft.train.ReplicatedOptimizer(model, optimizer) see slurm_ft.train.replicated
batches = slurm_ft.train.StepSampler(data, 32, optimizer)        see slurm_ft.train.replicated
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from slurm_ft.train.progress import report, report_phase
from slurm_ft.train.saver import LastSave, last_save, on_save, save_requested, saved

if TYPE_CHECKING:
    from slurm_ft.train.kept import Kept
    from slurm_ft.train.replicated import ReplicatedOptimizer, StepSampler

__all__ = [
    "LastSave", "ReplicatedOptimizer", "StepSampler", "keep", "last_save", "on_save", "report", "report_phase",
    "save_requested", "saved",
]  # fmt: skip


def keep(*args: Any, **named: Any) -> Kept:
    """A training state that outlives its process; see `slurm_ft.train.kept`. Imports torch."""
    from slurm_ft.train.kept import keep as make

    return make(*args, **named)


def __getattr__(name: str) -> Any:
    """What imports torch, when it is asked for."""
    if name not in ("ReplicatedOptimizer", "StepSampler"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module("slurm_ft.train.replicated"), name)
