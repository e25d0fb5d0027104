"""Keeps the waits for an all-reduce between replicas out of the way of a GPU's compute stream.

ROCm maps streams onto a few in-order hardware queues, so a stream that merely waits for an all-reduce can hold up the
backward pass. The all-reduce and every stream that waits for it have the same priority, which decides on their queues:

- Before ROCm 10.2, each priority has its own queues. High priority keeps these streams apart from the compute stream.
- From 10.2 on, all streams share one pool, with no queue reserved for the compute stream. A stream of high priority
  keeps its first queue, so together with FSDP's they would occupy every queue. With normal priority, a stream that
  was idle takes the queue with the least waiting work, and so avoids that of the compute stream.

The user's TORCH_NCCL_HIGH_PRIORITY overrides this choice. Results never depend on it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import Any

import torch

PRIORITY_VARIABLE = "TORCH_NCCL_HIGH_PRIORITY"
FALSE_VALUES = ("0", "n", "no", "f", "false")
"""What torch reads as false, in either case."""
HIGH_PRIORITY = -1
NORMAL_PRIORITY = 0
FIRST_HIP_WITH_ONE_POOL = (7, 17)
"""That of ROCm 10.2. HIP still reports support for priorities, so only its version tells."""


def has_high_priority() -> bool:
    """Returns whether the collectives between replicas have high priority."""
    if value := os.environ.get(PRIORITY_VARIABLE):
        return value.lower() not in FALSE_VALUES
    return not _has_one_pool()


def _has_one_pool() -> bool:
    if not torch.version.hip:
        return False
    major, minor, *_ = torch.version.hip.split(".")
    return (int(major), int(minor)) >= FIRST_HIP_WITH_ONE_POOL


def priority() -> int:
    """Returns the priority for a stream that waits for a collective between replicas."""
    return HIGH_PRIORITY if has_high_priority() else NORMAL_PRIORITY


class SideStream:
    """A stream with the priority of the collectives between replicas. On a CPU, its work runs at once."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._runtime = torch.get_device_module(device)
        self._stream = None if device.type == "cpu" else self._runtime.Stream(device, priority=priority())

    def follow(self) -> None:
        """Makes this stream wait for the work that is queued in the current stream."""
        if self._stream is not None:
            self._stream.wait_stream(self._runtime.current_stream(self._device))

    def join(self) -> None:
        """Makes the current stream wait for the work that is queued in this stream."""
        if self._stream is not None:
            self._runtime.current_stream(self._device).wait_stream(self._stream)

    @contextlib.contextmanager
    def active(self) -> Iterator[None]:
        """Makes this the current stream, and turns off autograd."""
        selection = contextlib.nullcontext() if self._stream is None else self._runtime.stream(self._stream)
        with torch.no_grad(), selection:
            yield


class OneStreamWork:
    """Wraps a Work of NCCL, so that only the caller's stream waits for it.

    torchft chains callbacks to the Work's future. torch runs each callback of NCCL's own future in another stream of
    its pool, which has normal priority and waits for the collective.
    """

    def __init__(self, work: Any) -> None:
        self._work = work

    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)

    def get_future(self) -> torch.futures.Future[None]:
        """Returns a completed future without a device. torchft does not use its value."""
        future: torch.futures.Future[None] = torch.futures.Future()
        try:
            self._work.wait()
        except Exception as error:
            future.set_exception(error)
        else:
            future.set_result(None)
        return future
