"""One interface to torchtitan 0.3 and 0.4: `upstream` is the module for the installed version.

v0_3.py documents the interface. v0_4/ implements it on the training engine, token batches and recipes of 0.4.
"""

from __future__ import annotations

import importlib.util
from typing import TYPE_CHECKING

import slurm_ft.train.patches.torchtitan_compat  # noqa: F401 - must precede torchtitan
from slurm_ft.train.patches.registry import applying

__all__ = ["upstream"]

with applying("titan_interface"):
    # By layout, because a source checkout has no reliable version number.
    if TYPE_CHECKING or importlib.util.find_spec("torchtitan.training_engine") is None:
        from slurm_ft.train.patches.titan import v0_3 as upstream
    else:
        from slurm_ft.train.patches.titan import v0_4 as upstream
