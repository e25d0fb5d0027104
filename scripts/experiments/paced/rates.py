"""Makes each copy, checksum and transfer of a tiny state take as long as it would in one rank of Llama 3 8B.

The training runs on the emulated GPU, so every tensor is where it would be on a real one. Each operation sleeps for
its size, scaled by the ratio of the two models, at an assumed rate. Work within the GPU is free.
"""

from __future__ import annotations

import functools
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

WEIGHT_BYTES = 4e9
"""One rank's float32 shard of 8B parameters, with eight ranks in a replica."""
RATES = {
    "pinned": 25e9,  # between the GPU and pinned memory
    "pageable": 10e9,  # any other copy from or to host memory
    "new memory": 2e9,  # the first write to host memory, or pinning it
    "all-reduce": 24e9,  # a ring over one card of 400 Gb/s per GPU
    "checksum": 8e9,
}
"""Bytes per second, which the threads of a rank share."""
STATE_BYTES = 5 * WEIGHT_BYTES
"""The weights, two AdamW moments, DiLoCo's shared weights and its momentum."""
SETUP_SECONDS = 2.0
"""For each new RCCL communicator between replicas."""
CHUNKS_PER_MODEL = 32
"""With the usual chunk size, the whole tiny state would be one chunk."""


def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replaces a function by `wrapper`, which gets the original as its first argument."""
    original = getattr(owner, name)
    setattr(owner, name, functools.wraps(original)(lambda *args, **kwargs: wrapper(original, *args, **kwargs)))


class Rates:
    """`model_bytes` is the size of the tiny model's weights. A heal fetches a whole state in `transfer` seconds."""

    def __init__(self, model_bytes: int, transfer: float) -> None:
        self._rates = RATES | {"heal": STATE_BYTES / transfer}
        self._model_bytes = model_bytes
        self._lock = threading.Lock()
        self._busy_until = dict.fromkeys(self._rates, 0.0)
        self._spent: Counter[str] = Counter()

    def take_profile(self) -> dict[str, float]:
        """Returns the seconds of each kind since the last call, in all threads."""
        with self._lock:
            profile = {kind: round(seconds, 3) for kind, seconds in self._spent.items()}
            self._spent.clear()
        return profile

    def _charge(self, kind: str, size: int) -> None:
        seconds = size / self._model_bytes * WEIGHT_BYTES / self._rates[kind]
        with self._lock:
            now = time.monotonic()
            end = max(now, self._busy_until[kind]) + seconds
            self._busy_until[kind] = end
            self._spent[kind] += seconds
        time.sleep(end - now)

    # -- torch and torchft

    def slow_down_torch(self) -> None:
        from emulated_gpu.nccl import Communicator
        from torchft.checkpointing import HTTPTransport

        for name in ("to", "cpu", "cuda", "clone", "double", "pin_memory"):
            wrap(torch.Tensor, name, self._convert)
        wrap(torch.Tensor, "copy_", self._copy)
        wrap(torch.Tensor, "zero_", self._zero)
        wrap(Communicator, "_run", self._connect)
        wrap(Communicator, "_reduce", self._reduce)
        wrap(HTTPTransport, "recv_checkpoint", self._receive_state)

    def _convert(self, original: Any, source: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        target = original(source, *args, **kwargs)
        if target is not source and source.dtype == torch.float32:  # tokens and messages do not grow with the model
            self._charge_copy(source, target, is_new=True)
        return target

    def _copy(self, original: Any, target: torch.Tensor, source: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(source, torch.Tensor) and source.data_ptr() != target.data_ptr():  # torch skips such a copy
            self._charge_copy(source, target, is_new=target._version == 0)
        return original(target, source, *args, **kwargs)

    def _zero(self, original: Any, tensor: torch.Tensor) -> Any:
        self._charge_copy(tensor, tensor, is_new=tensor._version == 0)
        return original(tensor)

    def _charge_copy(self, source: torch.Tensor, target: torch.Tensor, is_new: bool) -> None:
        on_host = [tensor for tensor in (source, target) if tensor.is_cpu]
        if not on_host or sys._getframe(3).f_globals["__name__"].startswith("emulated_gpu"):
            return
        if is_new and target.is_cpu:
            self._charge("new memory", target.nbytes)
        elif len(on_host) == 1 and on_host[0].is_pinned():
            self._charge("pinned", target.nbytes)
        else:
            self._charge("pageable", target.nbytes)

    def _connect(self, original: Any, *args: Any) -> None:
        with self._lock:
            self._spent["setup"] += SETUP_SECONDS
        time.sleep(SETUP_SECONDS)
        original(*args)

    def _reduce(self, original: Any, communicator: Any, gloo: Any, task: Any, tensor: Any, options: Any) -> None:
        if tensor.dtype == torch.float32:
            self._charge("all-reduce", tensor.nbytes)
        original(communicator, gloo, task, tensor, options)

    def _receive_state(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        state = original(*args, **kwargs)
        self._charge("heal", sum(leaf.nbytes for leaf in tree_leaves(state) if isinstance(leaf, torch.Tensor)))
        return state

    # -- slurm-ft

    def slow_down_transport(self, transport: Any) -> None:
        from slurm_ft.train.replicas.healing.catch_up import joiner, offers
        from slurm_ft.train.replicas.healing.transport import donor, receiver
        from slurm_ft.train.state.chunks import ChunkedTensors

        # These constants are sizes of a real state.
        joiner.ALLOCATION_RATE *= self._model_bytes / WEIGHT_BYTES
        offers.MIN_BUFFER_BYTES = 1
        transport.chunk_bytes = self._model_bytes // CHUNKS_PER_MODEL
        wrap(ChunkedTensors, "receive_buffers", self._receive_chunk)
        for module in (donor, receiver):
            wrap(module, "digest", self._digest)

    def _receive_chunk(self, original: Any, *args: Any) -> Any:
        buffers = original(*args)
        self._charge("heal", sum(map(len, buffers)))
        return buffers

    def _digest(self, original: Any, buffers: list[memoryview]) -> Any:
        self._charge("checksum", sum(map(len, buffers)))
        return original(buffers)
