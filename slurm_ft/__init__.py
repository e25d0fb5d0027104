"""Fault-tolerant distributed PyTorch training inside one Slurm allocation.

The public names are imported on first use. Importing this package needs neither torch nor Slurm, so a login node needs
only the base install.
"""

import importlib
from typing import TYPE_CHECKING

__version__ = "0.2.0"

__all__ = [
    "Actor",
    "Allocation",
    "Budget",
    "Cluster",
    "HostSpec",
    "LaunchError",
    "Permanent",
    "Policy",
    "ProcessMesh",
    "ReplicaSpec",
    "Run",
    "RunFailed",
    "RunSpec",
    "SlurmFTError",
    "TryAgain",
    "current_rank",
    "endpoint",
]

_API = {
    "Actor": "slurm_ft.mesh",
    "Allocation": "slurm_ft.mesh",
    "Budget": "slurm_ft.core.spec",
    "Cluster": "slurm_ft.api",
    "HostSpec": "slurm_ft.core.spec",
    "LaunchError": "slurm_ft.errors",
    "Permanent": "slurm_ft.errors",
    "Policy": "slurm_ft.core.spec",
    "ProcessMesh": "slurm_ft.mesh",
    "ReplicaSpec": "slurm_ft.core.spec",
    "Run": "slurm_ft.api",
    "RunFailed": "slurm_ft.errors",
    "RunSpec": "slurm_ft.core.spec",
    "SlurmFTError": "slurm_ft.errors",
    "TryAgain": "slurm_ft.errors",
    "current_rank": "slurm_ft.mesh",
    "endpoint": "slurm_ft.mesh",
}

if TYPE_CHECKING:
    from slurm_ft.api import Cluster, Run
    from slurm_ft.core.spec import Budget, HostSpec, Policy, ReplicaSpec, RunSpec
    from slurm_ft.errors import LaunchError, Permanent, RunFailed, SlurmFTError, TryAgain
    from slurm_ft.mesh import Actor, Allocation, ProcessMesh, current_rank, endpoint
else:
    # Hidden from type checkers, which would otherwise accept any misspelled name.
    def __getattr__(name: str) -> object:
        if name not in _API:
            raise AttributeError(f"module 'slurm_ft' has no attribute {name!r}")
        return getattr(importlib.import_module(_API[name]), name)


def __dir__() -> list[str]:
    return sorted([*globals(), *_API])
