"""Makes the ranks of a replica launch their NCCL or RCCL collectives in one order.

Otherwise two kernels of different communicators can each keep the other from starting, on different GPUs. With an
asynchronous quorum, timing would decide the order: torchft's thread sets up the group between replicas with an
all-reduce, and gradients are reduced as soon as the quorum has arrived, while the training thread launches the
collectives within the replica. So the training thread waits for the quorum where it requests it.

Importing this module needs only the standard library.
"""

from __future__ import annotations

from concurrent import futures
from typing import Any

from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.replicas.survivors import is_nccl


def install(module: Any) -> None:
    """Makes each request for a quorum wait for it, where the order matters. `module` is torchft.manager."""
    torchft_patches.after_quorum_request(module, _wait_for_quorum)


def matters(manager: Any) -> bool:
    """Returns whether the rank has NCCL collectives both between replicas and within its own."""
    view = ManagerView(manager)
    return view.ranks_per_replica > 1 and is_nccl(view.process_group)


def _wait_for_quorum(manager: Any) -> None:
    """Waits for the requested quorum. Its failure is left to `wait_quorum`, where the program expects it."""
    if not matters(manager):
        return
    quorum = ManagerView(manager).quorum_future
    if quorum is None:
        return
    if hasattr(manager, "serve_copies_until_quorum"):  # torchft's own Manager has none
        manager.serve_copies_until_quorum()
    futures.wait([quorum])
