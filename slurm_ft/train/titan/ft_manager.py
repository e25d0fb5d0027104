"""The `fault_tolerance` section of the config, and the torchft Manager that it builds."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, ClassVar

import slurm_ft.train.patches.torchtitan_compat  # noqa: F401 - must precede torchtitan

# ruff: isort: split
import torchft
from torchtitan.experiments.torchft.config.job_config import FaultTolerance

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.torchtitan_bases import FTManagerBase
from slurm_ft.train.replicas import manager as ft
from slurm_ft.train.runtime.communication.address import state_address
from slurm_ft.train.runtime.timeouts import default_timeouts
from slurm_ft.train.titan.sync import SyncManager


class FTManager(FTManagerBase):
    """torchtitan's wrapper around a torchft Manager, here a `SyncManager`.

    It requests the quorum in the main thread. torchtitan's per-step mode uses a background thread, which reads the
    weights for a peer while the forward pass gathers them, and crashes the donor.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(FaultTolerance):  # type: ignore[misc]
        quorum_timeout_s: float = field(default_factory=lambda: default_timeouts().get("quorum_timeout", 120.0))
        """Seconds to wait for a quorum. Must exceed one sync interval, because a joining replica waits that long for
        its peers. Defaults to the run's value, or 120."""
        timeout_s: float = field(default_factory=lambda: default_timeouts().get("timeout", 90.0))
        """Seconds to wait for a donor to serve its state."""
        process_group_timeout_ms: int = field(
            default_factory=lambda: round(1000 * default_timeouts().get("process_group", 60.0))
        )
        """Milliseconds for which a collective between replicas may make no progress."""
        heartbeat_interval_ms: int = 100
        gather_s: float = 20.0
        """Seconds to wait for all replicas when the run starts, so that none trains its first interval alone. A replica
        that joins a running training does not wait."""
        sync_quorum: bool = True
        """Ignored: the quorum always precedes the forward pass."""
        constant_batch: bool = False
        """Whether each step of per-step mode trains the same global batch, whichever replicas are present."""
        outer_lr: float = 0.7
        """The learning rate of DiLoCo's outer optimizer, which is SGD with Nesterov momentum."""
        outer_momentum: float = 0.9
        """Its momentum."""
        init_sync: bool = False
        """Whether all replicas copy the weights of one at step 0. Not needed if they share a seed."""

    _GROUPS: ClassVar[dict[str, Any]] = {"gloo": torchft.ProcessGroupGloo, "nccl": torchft.ProcessGroupNCCL}

    def __init__(self, config: Config) -> None:
        super().__init__(self._create_manager(config) if config.enable else None)
        self.group_size = config.group_size
        self.replica_id = config.replica_id

    def _create_manager(self, config: Config) -> SyncManager:
        if config.process_group not in self._GROUPS:
            known = " or ".join(self._GROUPS)
            raise UsageError(f"fault_tolerance.process_group {config.process_group!r} is unknown", f"use {known}")
        timeout = timedelta(seconds=config.timeout_s)
        group_timeout = timedelta(milliseconds=config.process_group_timeout_ms)
        connect = min(default_timeouts().get("connect_timeout", 10.0), 0.8 * group_timeout.total_seconds())
        address = ft.own_address(os.environ)
        manager = SyncManager(
            pg=self._GROUPS[config.process_group](timeout=group_timeout),
            min_replica_size=config.min_replica_size,
            load_state_dict=None,
            state_dict=None,
            use_async_quorum=False,
            init_sync=config.init_sync,
            timeout=timeout,
            quorum_timeout=timedelta(seconds=config.quorum_timeout_s),
            connect_timeout=timedelta(seconds=connect),
            heartbeat_interval=timedelta(milliseconds=config.heartbeat_interval_ms),
            hostname=address,
            checkpoint_transport=ft.PeerTransport(timeout, host=state_address(os.environ)),
            replica_id=f"replica_{config.replica_id}",
        )
        manager.replica = config.replica_id
        manager.receive_in_place()
        manager.announce_handover()
        return manager
