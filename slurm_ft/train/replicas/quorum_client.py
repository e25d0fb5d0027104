"""Adjusts a Manager's requests for a quorum and their results, in torchft's quorum thread."""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable
from typing import Any

from slurm_ft.train.patches.torchft_internals import ClientProxy
from slurm_ft.util.debug_log import debug

ASSIGNMENT = ("heal", "recover_src_manager_address", "recover_src_replica_rank", "recover_dst_replica_ranks")
"""The fields of a QuorumResult that say from whom a rank heals, and whom it heals."""


class QuorumClient(ClientProxy):
    """Wraps torchft's ManagerClient.

    Attributes:
        needs_new_group: Whether peers may still be connected to an earlier process with this replica's ID.
        quorum: The last result, which torchft's Manager discards.
        listeners: Functions that learn of each quorum whether it heals this rank.
        donor_store: The replica's store, if all its ranks must heal from the same donor.
    """

    def __init__(self, client: Any, needs_new_group: bool) -> None:
        super().__init__(client)
        self.quorum: Any = None
        self.listeners: list[Callable[[bool], None]] = []
        self.donor_store: Any = None
        self.needs_new_group = needs_new_group
        self._heals = itertools.count()

    def request_quorum(self, **request: Any) -> Any:
        """Requests a quorum, keeps the result, and passes it to the listeners."""
        if self.needs_new_group:
            # The Lighthouse sees no change in membership, so peers would keep the process group that contains the dead
            # process. Reporting a failed commit forces a new quorum ID.
            request["commit_failures"] += 1
        quorum = super().request_quorum(**request)
        if self.donor_store is not None and quorum.max_world_size < quorum.replica_world_size:
            self._use_donor_of_rank_0(quorum, request["group_rank"])
        self.quorum = quorum
        if quorum.heal:
            debug(f"healing from a peer, which has the quorum's newest state: sync step {quorum.max_step}")
        for listener in self.listeners:
            listener(quorum.heal)
        return quorum

    def _use_donor_of_rank_0(self, quorum: Any, rank: int) -> None:
        """Gives this rank the donor and the receivers of rank 0.

        torchft gives each rank another donor, which is right only if all replicas hold the same state. With DiLoCo and
        LocalSGD their inner optimizers differ, so DDP ranks would turn equal gradients into different weights.
        """
        key = f"slurm-ft/donor/{quorum.quorum_id}/{next(self._heals)}"
        if rank == 0:
            self.donor_store.set(key, json.dumps({name: getattr(quorum, name) for name in ASSIGNMENT}))
        for name, value in json.loads(self.donor_store.get(key)).items():
            setattr(quorum, name, value)
