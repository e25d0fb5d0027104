"""Runs Monarch on a slurm-ft allocation. Requires the `monarch` extra.

    from slurm_ft.monarch import SlurmFTJob

    job = SlurmFTJob({"trainers": 4}, spares=1)        # in a Slurm job, or on this machine
    hosts = job.state().trainers                       # a Monarch HostMesh
    procs = hosts.spawn_procs(per_host={"gpus": 8})

Each node of a mesh is a *slot*: a Monarch worker loop in its own job step, secured by mutual TLS. The job is a run, and
each slot is one of its replicas. So the controller restarts a failed worker loop on the same node or on a spare node.
Import `SlurmFTJob` before `monarch`, because that import sets up TLS.

The package works around these limits of Monarch 0.7.0:

- Monarch cannot replace a node in a mesh. Each slot therefore has its own HostMesh (`job.slots`), and `job.state()`
  returns new meshes over the current worker loops.
- A worker loop cannot reuse an address, so every restart uses a new port and ID.
- Monarch does not report a lost node to `__supervise__`, and calls to it fail only after a minute. `slot.race(future)`
  raises `SlotLost` as soon as slurm-ft detects the failure.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from slurm_ft.monarch.job import SlurmFTJob
    from slurm_ft.monarch.slots import JobEnded, Slot, SlotLost
    from slurm_ft.monarch.team import Role, SyncedRole, Team

_NAMES = {
    "JobEnded": "slots",
    "Slot": "slots",
    "SlotLost": "slots",
    "SlurmFTJob": "job",
    "Role": "team",
    "SyncedRole": "team",
    "Team": "team",
}

__all__ = ["JobEnded", "Role", "Slot", "SlotLost", "SlurmFTJob", "SyncedRole", "Team"]


if not TYPE_CHECKING:  # type checkers would accept any misspelled name

    def __getattr__(name: str) -> Any:
        """Imports names on first use, because a worker imports this package before it has a certificate."""
        if name not in _NAMES:
            raise AttributeError(f"module 'slurm_ft.monarch' has no attribute {name!r}")
        try:
            return getattr(importlib.import_module(f"slurm_ft.monarch.{_NAMES[name]}"), name)
        except ImportError as error:
            from slurm_ft.errors import UsageError
            from slurm_ft.util.installation import install_hint

            raise UsageError(f"Monarch cannot be imported: {error}", install_hint("monarch")) from None
