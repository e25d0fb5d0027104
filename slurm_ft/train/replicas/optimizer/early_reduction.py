"""Decides whether the reduction across replicas may start during the backward pass."""

from __future__ import annotations

import concurrent.futures

from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.replicas import launch_order
from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.replicas.optimizer.ddp import DataParallelRanks
from slurm_ft.train.replicas.optimizer.state import ReplicatedState

QUORUM_PATIENCE = 0.25
CPU_QUORUM_PATIENCE = 0.02
"""Seconds for which the backward pass waits for the quorum. After that it continues, and buckets start later. An
accelerator works off its queue meanwhile, but a CPU idles."""
OVERLAP_PAUSE = 100
"""Steps without overlap after the script has changed gradients that were already being reduced."""


class EarlyReduction:
    """The conditions for an overlap with the backward pass. It counts time in `HealTracker.commits`."""

    def __init__(self, manager: Manager, state: ReplicatedState, ddp: DataParallelRanks) -> None:
        self._manager = manager
        self._view = ManagerView(manager)
        self._state = state
        self._ddp = ddp
        self._suits_model = False
        self._paused_until = 0
        self._has_waited = False  # the backward pass waits for each quorum at most once

    def is_allowed(self, commits: int) -> bool:
        return self._suits_model and commits >= self._paused_until

    def examine_model(self) -> None:
        """Finds out whether the model lets the backward pass request the quorum and start the reduction."""
        if launch_order.matters(self._manager) and not self._ddp.span_replica(self._state.optimized()):
            self._suits_model = False
        else:
            self._suits_model = self._view.use_async_quorum and self._state.readable_during_pass()

    def pause(self, commits: int) -> None:
        self._paused_until = commits + OVERLAP_PAUSE

    def end_pause(self) -> None:
        self._paused_until = 0

    def on_quorum_request(self) -> None:
        self._has_waited = False

    def poll_quorum(self, is_worth_waiting: bool) -> bool:
        """Returns whether the requested quorum has formed, after at most one short wait for each request."""
        future = self._view.quorum_future
        if is_worth_waiting and not self._has_waited:
            self._has_waited = True
            on_cpu = self._state.device().type == "cpu"
            with self._manager.waiting():
                concurrent.futures.wait([future], CPU_QUORUM_PATIENCE if on_cpu else QUORUM_PATIENCE)
        return future.done() and future.exception() is None
