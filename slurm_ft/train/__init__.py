"""The API for training scripts, and everything else that runs inside a rank.

Most public names are imported on first use. Only `keep`, `ReplicatedOptimizer` and the loaders import torch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from slurm_ft.train.runtime.progress import report, report_phase

__all__ = [
    "GlobalBatchLoader", "LastSave", "ReplicatedOptimizer", "StepSampler", "StreamLoader", "keep", "last_save",
    "on_save", "report", "report_phase", "save_requested", "saved",
]  # fmt: skip

_MODULES = {
    "GlobalBatchLoader": "data.global_batch",
    "LastSave": "recovery.last_save",
    "ReplicatedOptimizer": "replicas.optimizer.replicated",
    "StepSampler": "data.sampler",
    "StreamLoader": "data.stream",
    "last_save": "recovery.last_save",
    "on_save": "recovery.on_save",
    "save_requested": "recovery.on_save",
    "saved": "recovery.on_save",
}

if TYPE_CHECKING:
    from slurm_ft.train.data.global_batch import GlobalBatchLoader
    from slurm_ft.train.data.sampler import StepSampler
    from slurm_ft.train.data.stream import StreamLoader
    from slurm_ft.train.kept import keep
    from slurm_ft.train.recovery.last_save import LastSave, last_save
    from slurm_ft.train.recovery.on_save import on_save, save_requested, saved
    from slurm_ft.train.replicas.optimizer.replicated import ReplicatedOptimizer
else:

    def keep(*args, **kwargs):
        """Keeps a training state in memory that outlives this process. See `slurm_ft.train.kept.keep`."""
        return importlib.import_module("slurm_ft.train.kept").keep(*args, **kwargs)

    def __getattr__(name):
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
