"""Reads small tensors from the GPU without stopping the host, which then can queue the next kernels."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Generic, TypeVar

import torch

T = TypeVar("T")


class Readback(Generic[T]):
    """The value `decode(raw)`, where `raw` has the bytes that the flat uint8 `views` hold at this point of the stream.

    Only the training thread may create one, because allocating pinned memory can wait for a blocked stream. Any thread
    may read it.
    """

    def __init__(self, views: Sequence[torch.Tensor], decode: Callable[[list[bytes]], T]) -> None:
        self._decode = decode
        self._result: list[T] = []
        devices = {view.device for view in views if view.is_cuda}
        sizes = [view.numel() for view in views]
        # torch caches pinned memory, and does not reuse it before its copies have finished.
        buffer = torch.empty(sum(sizes), dtype=torch.uint8, device="cpu", pin_memory=bool(devices))
        self._copies = buffer.split(sizes) if views else ()
        for copy, view in zip(self._copies, views, strict=True):
            copy.copy_(view, non_blocking=view.is_cuda)
        self._events: list[Any] = []
        for device in devices:
            self._events.append(torch.cuda.Event())
            self._events[-1].record(torch.cuda.current_stream(device))

    def has_arrived(self) -> bool:
        """If so, all earlier work in the stream has finished as well."""
        return all(event.query() for event in self._events)

    def result(self) -> T:
        """Waits for the copies, but not for later work in the stream."""
        if not self._result:
            for event in self._events:
                if not event.query():
                    event.synchronize()
            self._result.append(self._decode([copy.numpy().tobytes() for copy in self._copies]))
        return self._result[0]


def number(tensor: torch.Tensor) -> Readback[float]:
    """Reads a tensor that has one element."""
    dtype = tensor.dtype
    local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    view = local.detach().as_strided((1,), (1,)).view(torch.uint8)
    return Readback([view], lambda raw: float(torch.frombuffer(bytearray(raw[0]), dtype=dtype)))
