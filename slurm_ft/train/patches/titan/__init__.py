"""One interface to all supported versions of torchtitan: `upstream` is the module for the installed one.

    v0_3.py          documents the interface, and implements it for 0.3
    engine/          implements it for all later versions, which have a training engine, token batches and recipes
    v0_4.py, v0_5.py what differs among those; engine/release.py chooses one
    before_0_5.py    what 0.3 and 0.4 have in common

For another release, add a file that imports the names of the newest one, and defines those that have changed. Then
list the release in engine/release.py, in patches/versions.py and in scripts/dev/version_matrix.
"""

from __future__ import annotations

import importlib.util
from typing import TYPE_CHECKING

import slurm_ft.train.patches.torchtitan_compat  # noqa: F401 - must precede torchtitan

__all__ = ["upstream"]

# By layout, because a source checkout has no reliable version number.
if TYPE_CHECKING or importlib.util.find_spec("torchtitan.training_engine") is None:
    from slurm_ft.train.patches.titan import v0_3 as upstream
else:
    from slurm_ft.train.patches.titan import engine as upstream
