"""Adapts torch's nccl2 backend to torchft, which gets it in place of the original backend from torch 2.16 on.

- nccl2 ignores the current GPU, and derives one from the global rank, which torchft counts across the replicas.
- Its Works point to the group without owning it, and torchft frees the group right after an abort.

Importing this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from slurm_ft.train.patches import process_groups
from slurm_ft.train.replicas.guarded_group import GuardedGroup

_device: ContextVar[Any] = ContextVar("device", default=None)
"""The GPU of the group that this thread creates for torchft. The script's own groups keep torch's choice."""


def is_in_use() -> bool:
    """Returns whether torchft's NCCL groups have this backend."""
    import torch

    nccl2 = getattr(torch.distributed.distributed_c10d, "ProcessGroupNCCL2", None)
    return nccl2 is not None and getattr(torch.distributed, "ProcessGroupNCCL", None) is nccl2


def adapted(create: Callable[[], Any]) -> GuardedGroup:
    """Calls torchft's `create()` for a process group on the current GPU, and returns the group that it is to use."""
    import torch

    process_groups.default_nccl2_device(torch.distributed.ProcessGroupNCCL, _device.get)
    token = _device.set(torch.device("cuda", torch.cuda.current_device()))
    try:
        return Nccl2Group(create())
    finally:
        _device.reset(token)


class Nccl2Group(GuardedGroup):
    """A GuardedGroup whose Works keep the group alive."""

    def _on_result(self, result: Any) -> None:
        if hasattr(result, "wait"):
            _keep_alive(self._group, owner=result)

    def _on_aborted(self) -> None:
        # Frees the tensors of unfinished Works, and raises their error. torch warns about a group that lacks it.
        with self._calling, contextlib.suppress(RuntimeError):
            self._group.shutdown()


def _keep_alive(group: Any, owner: Any) -> None:
    """Keeps `group` alive for as long as `owner` exists, as the argument of a finalizer that does nothing."""
    finalizer = weakref.finalize(owner, lambda _: None, group)
    finalizer.atexit = False
