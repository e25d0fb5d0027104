"""The interface between a Manager and the parts of this package that it owns."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import torch

from slurm_ft.train.replicas.healing.catch_up.interval import Interval
from slurm_ft.train.replicas.sync_state import SyncState


class CatchUpManager(Protocol):
    """What a provider and a joiner use of their Manager."""

    sync_step_state: SyncState
    computes_before_quorum: bool
    interval: Interval | None
    tensors_to_copy: Callable[[], dict[str, torch.Tensor]]

    @property
    def saving(self) -> bool: ...
    def current_step(self) -> int: ...
    def receive_in_place(self) -> None: ...
    def before_prefetch(self) -> None: ...
