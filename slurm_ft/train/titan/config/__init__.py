"""Turns a torchtitan config and the options of `titan` into the config of one replica.

    building.py       loads the config, applies the options, and calls the modules below
    conversion.py     replaces torchtitan's config classes by those of slurm-ft
    adjustments.py    changes the fields that cannot work with replicas, this torch or this node, and logs that
    checks.py         refuses a config that cannot train

All of them log under the name of this package.
"""

from slurm_ft.train.titan.config.building import build
from slurm_ft.train.titan.config.conversion import fault_tolerant

__all__ = ["build", "fault_tolerant"]
