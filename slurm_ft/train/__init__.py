"""The API for training scripts, and everything else that runs inside a rank.

Most public names are imported on first use. Only `keep`, `ReplicatedOptimizer` and the loaders import torch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from slurm_ft.train.runtime import forks as _forks
from slurm_ft.train.runtime.progress import report, report_phase
from slurm_ft.util.lazy import lazy_names

__all__ = [
    "GlobalBatchLoader", "LastSave", "ReplicatedOptimizer", "StepSampler", "StreamLoader", "global_rank",
    "global_world_size", "keep", "last_save", "on_save", "report", "report_phase", "save_requested", "saved",
]  # fmt: skip

_MODULES = {
    "data.global_batch": ("GlobalBatchLoader",),
    "data.sampler": ("StepSampler",),
    "data.stream": ("StreamLoader",),
    "recovery.last_save": ("LastSave", "last_save"),
    "recovery.on_save": ("on_save", "save_requested", "saved"),
    "replicas.optimizer.replicated": ("ReplicatedOptimizer",),
    "runtime.rank_info": ("global_rank", "global_world_size"),
}

if TYPE_CHECKING:
    from slurm_ft.train.data.global_batch import GlobalBatchLoader
    from slurm_ft.train.data.sampler import StepSampler
    from slurm_ft.train.data.stream import StreamLoader
    from slurm_ft.train.kept import keep
    from slurm_ft.train.recovery.last_save import LastSave, last_save
    from slurm_ft.train.recovery.on_save import on_save, save_requested, saved
    from slurm_ft.train.replicas.optimizer.replicated import ReplicatedOptimizer
    from slurm_ft.train.runtime.rank_info import global_rank, global_world_size
else:

    def keep(*args, **kwargs):
        """Keeps a training state in memory that outlives this process. See `slurm_ft.train.kept.keep`."""
        return importlib.import_module("slurm_ft.train.kept").keep(*args, **kwargs)

    __getattr__ = lazy_names(__name__, _MODULES)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


_forks.install()  # here, because a script can use this package without the hooks
