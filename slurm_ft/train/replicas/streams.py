"""Keeps the waits for an all-reduce between replicas out of the way of a GPU's compute stream.

ROCm maps all streams of one priority onto a few in-order hardware queues. So a stream of normal priority that merely
waits for an all-reduce can hold up the backward pass. Each stream that waits for one must therefore have high priority.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch

HIGH_PRIORITY = -1


class SideStream:
    """A stream of high priority. On a CPU, its work runs at once."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._runtime = torch.get_device_module(device)
        self._stream = None if device.type == "cpu" else self._runtime.Stream(device, priority=HIGH_PRIORITY)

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
