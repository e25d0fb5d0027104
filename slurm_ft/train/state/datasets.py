"""Describes a data set cheaply enough to notice at every start that it has changed, such as by another random split.

No example is loaded through the data set's own code, which may be slow, draw random numbers or have side effects.
"""

from __future__ import annotations

import os
import sys
import zlib
from collections.abc import Iterator, Mapping, Sized
from typing import Any

import torch
from torch.utils.data import ConcatDataset, IterableDataset, Subset, TensorDataset

from slurm_ft.train.state.tensor_bytes import as_bytes, is_plain
from slurm_ft.train.world.volatile import mask
from slurm_ft.util.debug_log import debug

SAMPLED_ROWS = 32
SAMPLED_INDEXES = 4096
SAMPLED_VALUES = 64
MAX_DEPTH = 4
MAX_PARTS = 16


def describe(dataset: Any, with_attributes: bool = True) -> dict[str, str]:
    """Returns the length, and digests (starting with `#`) of a sample of the rows. A stream has neither.

    `with_attributes` includes the lists and arrays of an unknown class that have one item for each example. They may
    also be caches, so they count only if nothing has used the data set yet.
    """
    try:
        if isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized):
            return {}
        description = {"the number of training examples": str(len(dataset))}
        for name, rows in _samples(dataset, "", with_attributes, MAX_DEPTH):
            key = f"the training data ({name[1:]})" if name else "the training data"
            description[key] = f"#{zlib.crc32(repr(rows).encode()):08x}"
    except Exception as error:
        debug(f"the data set stays unverified: {error!r}")
        return {}
    return description


def _samples(data: Any, name: str, with_attributes: bool, depth: int) -> Iterator[tuple[str, Any]]:
    """Yields samples of the rows of `data` and of its parts, each with a path that begins with `name`."""
    parts: dict[str, Any] = {}
    if _is_arrow(data):
        rows = data.with_format("arrow")[_spread(len(data), SAMPLED_ROWS)].to_pylist()
        yield name, [_plain(row, MAX_DEPTH) for row in rows]
    elif _is_array(data):
        yield name, [_plain(data[index], MAX_DEPTH) for index in _spread(len(data), SAMPLED_ROWS)]
    elif isinstance(data, Subset):
        yield f"{name}.indices", [int(data.indices[index]) for index in _spread(len(data.indices), SAMPLED_INDEXES)]
        parts = {"dataset": data.dataset}
    elif isinstance(data, (TensorDataset, ConcatDataset)):
        members = data.tensors if isinstance(data, TensorDataset) else data.datasets
        parts = {str(index): member for index, member in enumerate(members[:MAX_PARTS])}
    elif with_attributes and isinstance(data, Sized):
        parts = _attributes_with_rows(data)
    if depth == 0:
        return
    for key, part in parts.items():
        yield from _samples(part, f"{name}.{key}", with_attributes, depth - 1)


def _attributes_with_rows(data: Sized) -> dict[str, Any]:
    """Returns the attributes of a data set that have one item for each example."""
    attributes = {}
    for key, value in getattr(data, "__dict__", {}).items():
        has_rows = _is_array(value) or _is_arrow(value) or isinstance(value, (Subset, TensorDataset))
        if has_rows and len(value) == len(data):
            attributes[key] = value
    return attributes


def _spread(length: int, count: int) -> list[int]:
    """Returns up to `count` evenly spaced indices below `length`."""
    if not length:
        return []
    return sorted({index * (length - 1) // (count - 1) for index in range(count)})


def _is_arrow(value: Any) -> bool:
    return isinstance(value, getattr(sys.modules.get("datasets"), "Dataset", ()))


def _is_array(value: Any) -> bool:
    if type(value) in (list, tuple):
        return True
    is_numeric = isinstance(value, (torch.Tensor, getattr(sys.modules.get("numpy"), "ndarray", ())))
    return is_numeric and bool(getattr(value, "ndim", 0))


def _plain(value: Any, depth: int) -> Any:
    """Returns a short form of a row whose `repr` is the same in every process. Unknown types become None."""
    if isinstance(value, torch.Tensor):
        if not is_plain(value):
            return None
        return as_bytes(value.reshape(-1)[:SAMPLED_VALUES].cpu()).tolist()
    if type(value).__module__ == "numpy":
        return _plain(value.flat[:SAMPLED_VALUES].tolist(), depth)
    if isinstance(value, (str, os.PathLike)):  # each job may stage the files in another directory
        text = str(value)
        return mask(os.path.basename(text) if os.path.isabs(text) else text[:1000])
    if isinstance(value, bytes):
        return value[:1000]
    if depth and isinstance(value, Mapping):
        return [(str(key), _plain(value[key], depth - 1)) for key in sorted(value, key=str)]
    if depth and isinstance(value, (list, tuple)):
        return [_plain(item, depth - 1) for item in value[:SAMPLED_VALUES]]
    return value if isinstance(value, (bool, int, float)) else None
