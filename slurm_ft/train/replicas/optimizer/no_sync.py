"""Completes the averaging within a replica that the script has switched off for the step's last backward pass.

A loop with gradient accumulation skips that averaging until its Nth micro-batch. With replicas, the number of a rank's
micro-batches varies, so the Nth may not be the last, or never come.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, NoReturn

import torch
from torch.distributed.fsdp import FullyShardedDataParallel

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.torch_internals import UnreducedFsdpGradients, fsdp1_reduces_gradients
from slurm_ft.train.replicas.optimizer.ddp import DataParallelRanks


class SkippedSyncs:
    """Makes up for skipped averaging. All ranks of the replica run the same script, so they have skipped the same."""

    def __init__(self, model: torch.nn.Module, ddp: DataParallelRanks) -> None:
        self._ddp = ddp
        self._fsdp2 = UnreducedFsdpGradients(model)
        self._fsdp1 = [module for module in model.modules() if isinstance(module, FullyShardedDataParallel)]

    def complete(self) -> None:
        """Averages what was skipped, after the last backward pass of a step. Otherwise it runs no collective."""
        self._ddp.average_skipped()
        if not self._fsdp2.exist():
            return
        self._fsdp2.reduce()
        if self._fsdp2.exist():
            raise UsageError(
                "FSDP has not averaged the last micro-batch, as after no_sync",
                "call set_requires_gradient_sync(True) and set_requires_all_reduce(True) before its backward pass",
            )

    @contextlib.contextmanager
    def micro_batch(self, is_last: bool) -> Iterator[None]:
        """Encloses the script's passes over a micro-batch of a GlobalBatchLoader."""
        with contextlib.ExitStack() as stack:
            for wrapper in self._fsdp1:
                wrapper.no_sync = _refuse_no_sync
                stack.callback(delattr, wrapper, "no_sync")
                stack.enter_context(wrapper.register_forward_pre_hook(_check_sync))  # for a method bound earlier
            if not is_last:
                stack.enter_context(self._ddp.no_sync())
            yield
        if is_last:
            self.complete()


def _refuse_no_sync() -> NoReturn:
    """Raises UsageError, because FSDP1 cannot reduce its gradients after the backward pass."""
    raise UsageError(
        "FullyShardedDataParallel's no_sync() would drop gradients",
        "remove it from the loop, since GlobalBatchLoader decides which micro-batch is the last",
    )


def _check_sync(wrapper: FullyShardedDataParallel, inputs: Any) -> None:
    if not fsdp1_reduces_gradients(wrapper):
        _refuse_no_sync()
