"""The API for training scripts, and everything else that runs inside a rank.

Importing this package does not import torch. `keep`, `ReplicatedOptimizer` and the loaders import it on first use.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from slurm_ft.train.progress import report, report_phase
from slurm_ft.train.resume import LastSave, last_save
from slurm_ft.train.save import on_save, save_requested, saved

__all__ = [
    "GlobalBatchLoader", "LastSave", "ReplicatedOptimizer", "StepSampler", "StreamLoader", "keep", "last_save",
    "on_save", "report", "report_phase", "save_requested", "saved",
]  # fmt: skip

if TYPE_CHECKING:
    from slurm_ft.train.kept import keep
    from slurm_ft.train.replicated import ReplicatedOptimizer
    from slurm_ft.train.replication.global_batch import GlobalBatchLoader
    from slurm_ft.train.replication.stream import StreamLoader
    from slurm_ft.train.sampler import StepSampler
else:

    def keep(*args, **kwargs):
        """Keeps a training state in memory that outlives this process. See `slurm_ft.train.kept.keep`."""
        return importlib.import_module("slurm_ft.train.kept").keep(*args, **kwargs)

    def __getattr__(name):
        module = {
            "ReplicatedOptimizer": "replicated",
            "StepSampler": "sampler",
            "GlobalBatchLoader": "replication.global_batch",
            "StreamLoader": "replication.stream",
        }.get(name)
        if module is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f"{__name__}.{module}"), name)
