"""Converts the numbers, texts and containers in a state to JSON values and back, with their types.

Any other object is only marked. The reader has made an equivalent one, and keeps it.
"""

from __future__ import annotations

import numbers
from collections import Counter
from collections.abc import Mapping
from typing import Any

import torch

from slurm_ft.train.state.codec import SCALARS, dtype_of

OTHER: dict[str, Any] = {}
"""Stands for an object that is not encoded."""


def encode(value: Any) -> Any:
    """Returns a JSON value that shares nothing with `value`. A tensor counts as a number if it has one element."""
    if type(value) in SCALARS:
        return value
    if isinstance(value, numbers.Integral):
        return int(value)
    if isinstance(value, numbers.Real):
        return float(value)
    if type(value) is torch.Tensor and value.numel() == 1:
        return {"tensor": value.tolist(), "dtype": str(value.dtype).removeprefix("torch.")}
    if isinstance(value, list):
        return [encode(item) for item in value]
    if isinstance(value, tuple):
        return {"tuple": [encode(item) for item in value]}
    if isinstance(value, dict):
        items = [[encode(key), encode(item)] for key, item in value.items()]
        if all(key != OTHER for key, _ in items):
            return {"counter" if isinstance(value, Counter) else "dict": items}
    return OTHER


def decode(encoded: Any, own: Any) -> Any:
    """Reverses `encode`. `own` is the reader's value, of which each part that needs no change is kept."""
    if encoded == OTHER or encoded == encode(own):
        return own
    if isinstance(encoded, list):
        return _decode_items(encoded, own)
    if not isinstance(encoded, dict):
        return encoded
    if "tuple" in encoded:
        return tuple(_decode_items(encoded["tuple"], own))
    if "tensor" in encoded:
        device = own.device if torch.is_tensor(own) else "cpu"
        return torch.tensor(encoded["tensor"], dtype=dtype_of(encoded["dtype"]), device=device)
    if "counter" in encoded:
        return Counter(_decode_mapping(encoded["counter"], own))
    return _decode_mapping(encoded["dict"], own)


def _decode_items(items: list[Any], own: Any) -> list[Any]:
    own_items = dict(enumerate(own)) if isinstance(own, list | tuple) else {}
    return [decode(item, own_items.get(index)) for index, item in enumerate(items)]


def _decode_mapping(items: list[Any], own: Any) -> dict[Any, Any]:
    own_items = own if isinstance(own, Mapping) else {}
    decoded = {}
    for encoded_key, item in items:
        key = decode(encoded_key, None)
        if item != OTHER or key in own_items:
            decoded[key] = decode(item, own_items.get(key))
    return decoded
