"""Accesses tensors as bytes, and pickles values with their tensors kept apart."""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from slurm_ft.train.state.readback import Readback
from slurm_ft.train.state.shards import local
from slurm_ft.train.state.tensor_layout import dense_stride

SAMPLED_TENSORS = 12
SAMPLED_BYTES = 256


class Encoding(NamedTuple):
    """The views from which a value is read, and the function that serializes their bytes."""

    views: list[torch.Tensor]
    encode: Callable[[list[bytes]], bytes] = b"".join


def is_dense(tensor: torch.Tensor) -> bool:
    return dense_stride(tensor.shape, tensor.stride()) == tuple(tensor.stride())


def as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a tensor's memory as a flat uint8 tensor. It is a view if the tensor is dense."""
    tensor = local(tensor).detach()
    dense = tensor if tensor.is_contiguous() or is_dense(tensor) else tensor.contiguous()
    return dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)


def has_memory(tensor: torch.Tensor, view: torch.Tensor) -> bool:
    """Returns True only if `view`, an earlier result of `as_bytes`, has exactly the memory of `tensor`."""
    is_ordinary = type(tensor) is torch.Tensor and tensor.is_contiguous()
    return is_ordinary and tensor.data_ptr() == view.data_ptr() and tensor.nbytes == view.nbytes


def spread(items: Sequence[Any]) -> Sequence[Any]:
    """Returns a few evenly spaced items."""
    stride = len(items) // SAMPLED_TENSORS
    if stride % 2 == 0:  # an odd stride meets both weights and biases
        stride += 1
    return items[::stride]


def sample_views(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Returns views of a few bytes of each tensor, to detect changes cheaply."""
    views = []
    for data in map(as_bytes, tensors):
        middle = (data.numel() - SAMPLED_BYTES) // 2
        if middle >= 0:
            views += [data[:SAMPLED_BYTES], data[middle : middle + SAMPLED_BYTES]]
        else:
            views += [data, data]
    return views


def sample(tensors: Sequence[torch.Tensor]) -> bytes:
    """Reads `sample_views`. It launches no kernel and pins no memory, so it works while another stream is blocked.

    It waits for the device many times. Code that runs at each step uses a `Readback`.
    """
    return b"".join(view.cpu().numpy().tobytes() for view in sample_views(tensors))


def _tensor_number(number: int) -> int:
    """Stands for a tensor in the result of `split`."""
    return number


class _Splitter(pickle.Pickler):
    tensors: list[torch.Tensor]

    def reducer_override(self, item: Any) -> Any:
        if not isinstance(item, torch.Tensor):
            return NotImplemented
        self.tensors.append(item.detach())
        return _tensor_number, (len(self.tensors) - 1,)


class _Joiner(pickle.Unpickler):
    tensors: Sequence[torch.Tensor]

    def find_class(self, module: str, name: str) -> Any:
        # Stored checkpoints name the module in which this function was when they were written.
        if module.startswith("slurm_ft.") and name == _tensor_number.__name__:
            return self.tensors.__getitem__
        return super().find_class(module, name)


def split(value: Any) -> tuple[bytes, list[torch.Tensor]]:
    """Pickles a value without its tensors, and returns them uncopied."""
    file = io.BytesIO()
    splitter = _Splitter(file)
    splitter.tensors = []
    splitter.dump(value)
    return file.getvalue(), splitter.tensors


def join(data: bytes, tensors: Sequence[torch.Tensor]) -> Any:
    """Reverses `split`."""
    joiner = _Joiner(io.BytesIO(data))
    joiner.tensors = tensors
    return joiner.load()


def pack(data: bytes, tensors: Sequence[torch.Tensor]) -> bytes:
    """Serializes the result of `split`. Unlike with torch.save, equal values give equal bytes."""
    return Readback(*packing(data, tensors)).result()


def pack_unpinned(data: bytes, tensors: Sequence[torch.Tensor]) -> bytes:
    """Like `pack`, but it pins no memory, so it works while another stream is blocked."""
    views, encode = packing(data, tensors)
    return encode([view.cpu().numpy().tobytes() for view in views])


def require_plain(tensors: Sequence[torch.Tensor]) -> None:
    if not all(map(is_plain, tensors)):
        raise TypeError("a sparse, sharded or quantized tensor cannot be copied")
    if any(tensor.is_meta for tensor in tensors):
        raise TypeError("a tensor on the meta device has no value")


def packing(data: bytes, tensors: Sequence[torch.Tensor]) -> Encoding:
    """Returns what `pack` reads, and how it serializes that."""
    require_plain(tensors)
    descriptions = [(tensor.dtype, tuple(tensor.shape), tensor.device.type) for tensor in tensors]

    def encode(raw: list[bytes]) -> bytes:
        return pickle.dumps((data, [(*fields, value) for fields, value in zip(descriptions, raw, strict=True)]))

    return Encoding([as_bytes(tensor.contiguous()) for tensor in tensors], encode)


def unpack(packed: bytes, accelerator: torch.device | None = None) -> Any:
    """Returns the value that was split and packed. Tensors from an accelerator go to this one, or the current one."""
    data, copies = pickle.loads(packed)
    tensors = []
    for dtype, shape, device, raw in copies:
        target = accelerator if accelerator is not None and device != "cpu" else device
        tensors.append(torch.empty(shape, dtype=dtype, device=target))
        fill(tensors[-1], raw)
    return join(data, tensors)


def fill(tensor: torch.Tensor, raw: bytes) -> None:
    if raw:
        as_bytes(tensor).copy_(torch.frombuffer(bytearray(raw), dtype=torch.uint8))


def is_plain(tensor: torch.Tensor) -> bool:
    """Returns whether a tensor's value is its memory, unlike that of a sparse tensor or of a wrapper subclass."""
    return tensor.layout == torch.strided and not tensor.is_quantized and not hasattr(tensor, "__tensor_flatten__")
