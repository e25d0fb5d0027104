"""`release` is the module with what differs in the installed version. v0_5.py documents its names."""

from __future__ import annotations

import importlib.util
from typing import TYPE_CHECKING

__all__ = ["release"]

# By what a version has that the next one lacks, so that an unknown version gets the newest module.
if not TYPE_CHECKING and importlib.util.find_spec("torchtitan.distributed.cuda_graph"):
    from slurm_ft.train.patches.titan import v0_4 as release
else:
    from slurm_ft.train.patches.titan import v0_5 as release
