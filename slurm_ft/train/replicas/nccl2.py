"""Adapts torch's nccl2 backend to torchft, which gets it in place of the original backend from torch 2.16 on.

- nccl2 ignores the current GPU, and derives one from the global rank, which torchft counts across the replicas.
- It does not lock its communicator, so a collective or a second abort can use that while an abort frees it.
- Its Works point to the group without owning it, and torchft frees the group right after an abort.

Importing this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from slurm_ft.train.patches import process_groups
from slurm_ft.train.patches.torchft import ProcessGroupAborted

LAUNCH_SECONDS = 1.0
"""How long an abort waits for a running call. A slower one waits for the lost peer, and only the abort can end it."""

_device: ContextVar[Any] = ContextVar("device", default=None)
"""The GPU of the group that this thread creates for torchft. The script's own groups keep torch's choice."""


def adapted(create: Callable[[], Any]) -> Any:
    """Calls torchft's `create()` for a process group on the current GPU, and returns the group that it is to use."""
    import torch

    backend = torch.distributed.ProcessGroupNCCL
    if backend is not getattr(torch.distributed.distributed_c10d, "ProcessGroupNCCL2", None):
        return create()
    process_groups.default_nccl2_device(backend, _device.get)
    token = _device.set(torch.device("cuda", torch.cuda.current_device()))
    try:
        return GuardedGroup(create())
    finally:
        _device.reset(token)


class GuardedGroup:
    """Forwards all methods to a process group, until it is aborted."""

    def __init__(self, group: Any) -> None:
        self._group = group
        self._is_aborted = False
        self._calling = threading.Lock()
        self._aborting = threading.Lock()

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._group, name)
        if not callable(attribute):
            return attribute

        def call(*args: Any, **kwargs: Any) -> Any:
            with self._calling:
                if self._is_aborted:
                    raise ProcessGroupAborted
                result = attribute(*args, **kwargs)
            if hasattr(result, "wait"):
                _keep_alive(self._group, owner=result)
            return result

        return call

    def abort(self) -> None:
        with self._aborting:
            if self._is_aborted:
                return
            self._is_aborted = True
            if self._calling.acquire(timeout=LAUNCH_SECONDS):
                self._calling.release()
            self._group.abort()
            # Frees the tensors of unfinished Works, and raises their error. torch warns about a group that lacks it.
            with self._calling, contextlib.suppress(RuntimeError):
                self._group.shutdown()


def _keep_alive(group: Any, owner: Any) -> None:
    weakref.finalize(owner, lambda _: None, group).atexit = False
