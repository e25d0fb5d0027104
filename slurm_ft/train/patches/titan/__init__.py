"""One interface to all supported versions of torchtitan: `upstream` has its names for the installed one.

    v0_5/             documents the interface, and implements it. slurm-ft uses the names and the structure of 0.5
    v0_4.py           replaces the names that differ in 0.4
    v0_3.py           implements all names for 0.3, some of them with those of v0_4.py
    earlier_names.py  translates the options of earlier versions, which `titan` accepts with every later one

To drop the oldest version, delete its file and its branch below. Then remove it from patches/versions.py,
scripts/dev/version_matrix and setup.cfg, and its patches from patches/registry.py.

For a new version, rename v0_5/ and update it, and put what it replaces into v0_5.py. train/titan/migrations.py must
learn the new name of the folder.
"""

from __future__ import annotations

from importlib.util import find_spec
from types import SimpleNamespace
from typing import TYPE_CHECKING

import slurm_ft.train.patches.torchtitan_compat  # noqa: F401 - must precede torchtitan

__all__ = ["upstream"]

# By layout, because a source checkout has no reliable version number. An unknown version gets the newest module.
if TYPE_CHECKING:
    from slurm_ft.train.patches.titan import v0_5 as upstream
elif not find_spec("torchtitan.training_engine"):
    from slurm_ft.train.patches.titan import v0_3 as upstream
elif find_spec("torchtitan.distributed.cuda_graph"):
    from slurm_ft.train.patches.titan import v0_4, v0_5

    upstream = SimpleNamespace(**vars(v0_5) | vars(v0_4))
else:
    from slurm_ft.train.patches.titan import v0_5 as upstream
