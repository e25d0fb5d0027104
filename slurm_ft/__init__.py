"""Fault-tolerant distributed PyTorch training inside one Slurm allocation.

The public names are imported on first use. Importing this package needs neither torch nor Slurm, so a login node needs
only the base install.
"""

from slurm_ft.util import own_python

if own_python.is_own_process():  # before any import that PYTHONPATH could answer
    own_python.demote_pythonpath()

from typing import TYPE_CHECKING

from slurm_ft.util.lazy import lazy_names

__version__ = "0.6.0"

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

if TYPE_CHECKING:
    from slurm_ft.api import Cluster, Run
    from slurm_ft.core.spec import Budget, HostSpec, Policy, ReplicaSpec, RunSpec
    from slurm_ft.errors import LaunchError, Permanent, RunFailed, SlurmFTError, TryAgain
    from slurm_ft.mesh import Actor, Allocation, ProcessMesh, current_rank, endpoint
else:
    # Hidden from type checkers, which would otherwise accept any misspelled name.
    __getattr__ = lazy_names(
        __name__,
        {
            "api": ("Cluster", "Run"),
            "core.spec": ("Budget", "HostSpec", "Policy", "ReplicaSpec", "RunSpec"),
            "errors": ("LaunchError", "Permanent", "RunFailed", "SlurmFTError", "TryAgain"),
            "mesh": ("Actor", "Allocation", "ProcessMesh", "current_rank", "endpoint"),
        },
    )


def __dir__() -> list[str]:
    return sorted([*globals(), *__all__])
