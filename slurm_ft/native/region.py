"""Describes tensors and buffers by address, length and element type for the native libraries."""

from __future__ import annotations

import ctypes
from typing import Any, NamedTuple

from slurm_ft.native.errors import InvalidUse, Status

# The `sft_type` value and the size in bytes of each element type.
TYPES = {
    "int8": (0, 1),
    "uint8": (1, 1),
    "int32": (2, 4),
    "uint32": (3, 4),
    "int64": (4, 8),
    "uint64": (5, 8),
    "float16": (6, 2),
    "float32": (7, 4),
    "float64": (8, 8),
    "bfloat16": (9, 2),
}

_FORMATS = {"b": "int8", "B": "uint8", "c": "uint8", "i": "int32", "I": "uint32", "e": "float16", "f": "float32"}
_FORMATS |= {"d": "float64", "q": "int64", "Q": "uint64", "l": "int64", "L": "uint64"}


class Region(NamedTuple):
    """A contiguous array in host or device memory.

    Attributes:
        address: The address of the first element.
        length: The number of elements.
        dtype: The element type, such as "float32".
        owner: An object that keeps the memory alive.
    """

    address: int
    length: int
    dtype: str
    owner: Any


def size_of(dtype: str) -> int:
    if dtype not in TYPES:
        raise InvalidUse(f"unknown element type {dtype}; use one of {', '.join(TYPES)}", Status.INVALID)
    return TYPES[dtype][1]


def region_of(data: Any) -> Region:
    """Returns the `Region` of a contiguous tensor or a writable, contiguous buffer. Does not import torch."""
    if isinstance(data, Region):
        size_of(data.dtype)
        return data
    if hasattr(data, "data_ptr"):
        if not data.is_contiguous():
            raise InvalidUse("the tensor is not contiguous", Status.INVALID)
        name = str(data.dtype).rpartition(".")[2]
        size_of(name)
        return Region(int(data.data_ptr()), int(data.numel()), name, data)
    try:
        view = memoryview(data)
    except TypeError as error:
        raise InvalidUse(f"{type(data).__name__} is not a buffer", Status.INVALID) from error
    dtype = _FORMATS.get(view.format.lstrip("@=<"))
    if dtype is None or view.readonly or not view.c_contiguous or size_of(dtype) != view.itemsize:
        raise InvalidUse("a collective needs a writable, contiguous buffer of a known type", Status.INVALID)
    if view.nbytes == 0:
        return Region(0, 0, dtype, view)
    # from_buffer holds a buffer export, which prevents the memory from being moved or freed.
    flat = view.cast("B")
    raw = (ctypes.c_ubyte * view.nbytes).from_buffer(flat)
    return Region(ctypes.addressof(raw), view.nbytes // view.itemsize, dtype, raw)
