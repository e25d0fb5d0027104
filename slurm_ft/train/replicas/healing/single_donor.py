"""Makes all ranks of a DiLoCo or LocalSGD replica heal from the same donor.

torchft gives each rank another donor, which is right only if all replicas hold the same state. Here their inner
optimizers differ. DDP ranks with different optimizer states would turn equal gradients into different weights.
"""

from __future__ import annotations

import itertools
import json
from typing import Any

from slurm_ft.train.patches.torchft_internals import ClientProxy

ASSIGNMENT = ("heal", "recover_src_manager_address", "recover_src_replica_rank", "recover_dst_replica_ranks")


class _Reassigned:
    def __init__(self, quorum: Any, assignment: dict[str, Any]) -> None:
        self._result = quorum
        vars(self).update(assignment)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._result, name)


class SingleDonorClient(ClientProxy):
    """Passes rank 0's donor and receivers to the other ranks through the replica's `store`."""

    def __init__(self, client: Any, store: Any, rank: int) -> None:
        super().__init__(client)
        self._assignments = store
        self._is_first = rank == 0
        self._heals = itertools.count()

    def request_quorum(self, *args: Any, **kwargs: Any) -> Any:
        quorum = super().request_quorum(*args, **kwargs)
        if quorum.max_world_size == quorum.replica_world_size:
            return quorum
        key = f"slurm-ft/donor/{quorum.quorum_id}/{next(self._heals)}"
        if self._is_first:
            self._assignments.set(key, json.dumps({name: getattr(quorum, name) for name in ASSIGNMENT}))
        return _Reassigned(quorum, json.loads(self._assignments.get(key)))
