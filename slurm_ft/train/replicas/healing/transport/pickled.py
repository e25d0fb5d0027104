"""Turns any state into flat tensors and back, with the result that torchft's HTTP transport gives.

A script that was written for that transport may rely on what a skeleton (state/codec.py) drops or cannot hold: strides,
shared memory, the classes of tensors, and large objects of any type. It may also change its state while a peer reads.
"""

from __future__ import annotations

import io
import pickle
from typing import Any

import torch

from slurm_ft.train import signing
from slurm_ft.train.patches.torch_internals import innermost_tensor, map_tensors, typed_storage, untyped_storage
from slurm_ft.train.state.chunks import byte_view

NAME = "pickled state"


class _Pickler(pickle.Pickler):
    """Leaves out the memory of tensors, and numbers it in `storages`."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.storages: dict[torch.UntypedStorage, int] = {}

    def persistent_id(self, value: Any) -> Any:
        if not torch.is_storage(value):
            return None
        storage = untyped_storage(value)
        number = self.storages.setdefault(storage, len(self.storages))
        return number, getattr(value, "dtype", torch.uint8), storage.device


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, memory: list[torch.Tensor]) -> None:
        super().__init__(file)
        self._memory = memory

    def persistent_load(self, reference: Any) -> Any:
        number, dtype, device = reference
        self._memory[number] = self._memory[number].to(device)
        return typed_storage(self._memory[number].untyped_storage(), dtype)


def pack(state: Any) -> dict[str, Any]:
    """Returns a signed copy of the state in host memory.

    Tensors in containers arrive on the CPU, and those inside other objects on their device.
    """
    copied = set()

    def to_host(tensor: torch.Tensor) -> torch.Tensor:
        if tensor.is_cpu or tensor.is_meta:
            return tensor
        copy = tensor.cpu()
        if copy.layout == torch.strided:
            copied.add(innermost_tensor(copy).untyped_storage())
        return copy

    file = io.BytesIO()
    pickler = _Pickler(file)
    pickler.dump(map_tensors(to_host, state))
    data = bytearray(file.getvalue())
    return {
        NAME: torch.frombuffer(data, dtype=torch.uint8),
        "signature": signing.signature_of(NAME, data),
        "memory": [_as_tensor(storage).to("cpu", copy=storage not in copied) for storage in pickler.storages],
    }


def _as_tensor(storage: torch.UntypedStorage) -> torch.Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def unpack(packed: dict[str, Any]) -> Any:
    """Reverses `pack`. Raises NotSigned."""
    pickled = packed[NAME].cpu()
    data = bytes(byte_view(pickled))
    signing.require(NAME, data, packed["signature"])
    return _Unpickler(io.BytesIO(data), packed["memory"]).load()
