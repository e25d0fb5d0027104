"""Serializes records: the small values that are stored beside the kept tensors.

The format is JSON with tags for tuples, bytes, tensors and dicts with non-string keys. Values round-trip exactly, and
decoding cannot run code.
"""

from __future__ import annotations

import base64
import json
from typing import Any

import torch

TAG = "~"


class UnsupportedValue(ValueError):
    """A value has a type that a record cannot store."""


def encode(value: Any) -> bytes:
    """Serializes a record. Raises UnsupportedValue for a type that it cannot store."""
    return json.dumps(_to_json(value, "the state"), separators=(",", ":")).encode()


def decode(data: bytes) -> Any:
    """Deserializes a record. Raises ValueError if the data is corrupt."""
    return _from_json(json.loads(data))


def _to_json(value: Any, path: str) -> Any:
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, list):
        return [_to_json(item, path) for item in value]
    if isinstance(value, tuple):
        return {TAG: "tuple", "v": [_to_json(item, path) for item in value]}
    if isinstance(value, dict):
        if all(isinstance(key, str) for key in value) and TAG not in value:
            return {key: _to_json(item, f"{path}[{key!r}]") for key, item in value.items()}
        pairs = [[_to_json(key, path), _to_json(item, f"{path}[{key!r}]")] for key, item in value.items()]
        return {TAG: "dict", "v": pairs}
    if isinstance(value, bytes | bytearray | memoryview):
        return {TAG: "bytes", "v": base64.b64encode(value).decode()}
    if isinstance(value, torch.Tensor):
        flat = value.detach().cpu().contiguous()
        raw = flat.as_strided((flat.numel(),), (1,)).view(torch.uint8).numpy().tobytes() if flat.numel() else b""
        name = str(flat.dtype).removeprefix("torch.")
        return {TAG: "tensor", "d": name, "s": list(flat.shape), "v": base64.b64encode(raw).decode()}
    if hasattr(value, "item") and hasattr(value, "dtype"):  # a numpy scalar
        return _to_json(value.item(), path)
    raise UnsupportedValue(f"{path} holds a {type(value).__name__}, which cannot be kept")


def _from_json(value: Any) -> Any:
    if isinstance(value, list):
        return [_from_json(item) for item in value]
    if not isinstance(value, dict):
        return value
    kind = value.get(TAG)
    if kind is None:
        return {key: _from_json(item) for key, item in value.items()}
    if kind == "tuple":
        return tuple(_from_json(item) for item in value["v"])
    if kind == "dict":
        return {_from_json(key): _from_json(item) for key, item in value["v"]}
    raw = base64.b64decode(value["v"])
    if kind == "bytes":
        return raw
    if kind != "tensor":
        raise ValueError(f"the tag {kind!r} is unknown")
    dtype = dtype_of(value["d"])
    if not raw:
        return torch.empty(value["s"], dtype=dtype)
    return torch.frombuffer(bytearray(raw), dtype=dtype).reshape(value["s"])


def dtype_of(name: str) -> torch.dtype:
    """Returns the torch dtype for a name such as `float32`. Raises ValueError if there is none."""
    dtype = getattr(torch, name, None)
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"torch has no type {name!r}")
    return dtype
