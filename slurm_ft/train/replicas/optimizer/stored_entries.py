"""Stores nested values, such as the entries of `extra`, so that they come back with their own structure.

torch stores each value under its path, as text, and loads only the paths that the reader's state has. That would turn
an integer key into text, and miss what a dict or a list has gained during the training. So a checkpoint also has each
entry's *layout*. The values stay under torch's keys, where plain PyTorch finds them.

A layout is stored, so it consists only of the standard library's types:

    ("mapping", an empty mapping of its type, [(key, layout)])
    ("list", [layout])
    ("value", whether it is a tensor on the CPU, whether it is a DTensor)
"""

from __future__ import annotations

import copy
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from typing import Any

import torch
from torch.distributed.checkpoint.metadata import TensorStorageMetadata
from torch.distributed.tensor import DTensor

from slurm_ft.train.replicas.optimizer import rank_values
from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.state.codec import SCALARS
from slurm_ft.train.state.shards import State
from slurm_ft.train.state.training_state import Values

LAYOUTS_KEY = "entry_layouts"
Layout = tuple[Any, ...]


class StoredEntries:
    """The values in a checkpoint's `contents` whose structure may change during a training.

    Those are the entries of `extra`. A module has fixed keys and tensors, so only its other values count.
    """

    def __init__(self, state: ReplicatedState, contents: State) -> None:
        self._state = state
        self._places: dict[str, tuple[State, str]] = {}  # a dict and its key, by the path in the checkpoint
        self._add_module("model", contents["model"])
        for name, part in state.extra.items():
            if isinstance(part, torch.nn.Module):
                self._add_module(f"extra.{name}", contents["extra"][name])
            else:
                self._places[f"extra.{name}"] = contents["extra"], name
        self._live = {path: owner[key] for path, (owner, key) in self._places.items()}

    def _add_module(self, path: str, values: State) -> None:
        self._places |= {f"{path}.{key}": (values, key) for key in values if not torch.is_tensor(values[key])}

    def layouts(self) -> tuple[tuple[str, Layout], ...]:
        """Returns the layout of each path. torch stores a tuple as one value."""
        return tuple((path, _describe(value)) for path, value in self._live.items())

    def load(self, saved: Mapping[str, Layout], stored: Mapping[str, Any], read: Callable[[State], object]) -> None:
        """Replaces the values in `contents` with the stored ones. Without a `saved` layout, the live structure counts.

        `stored` is the checkpoint's metadata by key. `read` fills a dict from the checkpoint. During that call,
        `contents` lacks these values, so that it can be read as well.
        """
        layouts = dict(self.layouts()) | dict(saved)
        for name, part in self._state.extra.items():
            path = f"extra.{name}"
            is_stored = path in saved or any(key.startswith(f"{path}.") for key in stored)
            if isinstance(part, Values) and not is_stored:  # unsaved_state.py has asked the script to add it
                layouts[path] = _describe({})
        values = {}
        for path, (owner, key) in self._places.items():
            del owner[key]
            for leaf, layout, live in _leaves(path, layouts[path], self._live[path]):
                values[leaf] = self._destination(layout, live, rank_values.own_metadata(stored, leaf))
        read(values)
        for path, (owner, key) in self._places.items():
            owner[key] = _rebuild(path, layouts[path], self._live[path], values)

    def _destination(self, layout: Layout, live: Any, metadata: Any) -> torch.Tensor | None:
        """Returns the tensor to read a stored tensor into. That is the live one if it fits, since a copy may not."""
        if not isinstance(metadata, TensorStorageMetadata):
            return None
        if torch.is_tensor(live) and live.size() == metadata.size:
            return live
        _, is_cpu, is_sharded = layout
        dtype = metadata.properties.dtype
        if is_sharded:  # such as the average of a weight, which is created in the first step
            for parameter in self._state.parameters(self._state.model).values():
                if isinstance(parameter, DTensor) and parameter.shape == metadata.size:
                    return torch.empty_like(parameter, dtype=dtype, requires_grad=False)
        return torch.empty(metadata.size, dtype=dtype, device="cpu" if is_cpu else self._state.device())


def _describe(value: Any) -> Layout:
    if isinstance(value, Mapping):
        items = [(key if _is_plain(key) else str(key), _describe(item)) for key, item in value.items()]
        return "mapping", _empty_like(value), items
    if isinstance(value, list) and _is_divided(value):
        return "list", [_describe(item) for item in value]
    return "value", torch.is_tensor(value) and value.is_cpu, isinstance(value, DTensor)


def _is_divided(value: Any) -> bool:
    """Returns whether torch stores a list with this item as several values."""
    if isinstance(value, list):
        return any(map(_is_divided, value))
    return isinstance(value, Mapping | torch.Tensor)


def _is_plain(key: Any) -> bool:
    if type(key) is tuple:
        return all(map(_is_plain, key))
    return type(key) in (*SCALARS, bytes) or type(key).__module__ == "numpy"


def _empty_like(mapping: Mapping[Any, Any]) -> dict[Any, Any]:
    if isinstance(mapping, defaultdict) and mapping.default_factory in (int, float, list, set, dict):
        return defaultdict(mapping.default_factory)
    if isinstance(mapping, Counter):
        return Counter()
    return OrderedDict() if isinstance(mapping, OrderedDict) else {}


def _children(layout: Layout, live: Any) -> Iterator[tuple[Any, Layout, Any]]:
    """Yields the key, the layout and the live value or None for each item of a stored mapping or list."""
    if layout[0] == "list":
        live_items = dict(enumerate(live)) if isinstance(live, list) else {}
        for index, child in enumerate(layout[1]):
            yield index, child, live_items.get(index)
        return
    by_text = {str(key): (key, item) for key, item in live.items()} if isinstance(live, Mapping) else {}
    for stored_key, child in layout[2]:
        key, item = by_text.get(str(stored_key), (stored_key, None))
        yield key, child, item


def _leaves(path: str, layout: Layout, live: Any) -> Iterator[tuple[str, Layout, Any]]:
    """Yields the key in the checkpoint, the layout and the live value or None for each stored value."""
    if layout[0] == "value":
        yield path, layout, live
        return
    for key, child, item in _children(layout, live):
        yield from _leaves(f"{path}.{key!s}", child, item)


def _rebuild(path: str, layout: Layout, live: Any, values: State) -> Any:
    """Returns the stored value at `path`, given the `values` of its `_leaves`."""
    if layout[0] == "value":
        return values[path]
    items = {key: _rebuild(f"{path}.{key!s}", child, item, values) for key, child, item in _children(layout, live)}
    if layout[0] == "list":
        return list(items.values())
    mapping = copy.copy(live if isinstance(live, MutableMapping) else layout[1])
    mapping.clear()
    for key, item in items.items():  # a Counter's `update` would add
        mapping[key] = item
    return mapping
