"""Splits a state into a JSON skeleton and a list of tensors, and rebuilds it.

The skeleton refers to tensors by index. Other non-JSON values are encoded with torch.save and loaded with
`weights_only`, so a donor cannot make a receiver run code.
"""

from __future__ import annotations

import base64
import io
import re
from collections import OrderedDict
from collections.abc import Iterable
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from slurm_ft.train.patches.torch_internals import dtensor_spec
from slurm_ft.train.state.chunks import on_gpu
from slurm_ft.wire.peer_stream import TransportError

_DTYPES = {str(value).removeprefix("torch."): value for value in vars(torch).values() if isinstance(value, torch.dtype)}
Skeleton = dict[str, Any]


def serialize(value: Any) -> str:
    buffer = io.BytesIO()
    torch.save(value, buffer)
    return base64.b64encode(buffer.getvalue()).decode()


def deserialize(text: str, path: str, trusted: bool = False) -> Any:
    try:
        return torch.load(io.BytesIO(base64.b64decode(text)), weights_only=not trusted)
    except Exception as error:
        [line] = re.findall(r"WeightsUnpickler error: (.*?)(?:\. Please|$)", str(error), re.MULTILINE)[:1] or [error]
        raise TransportError(
            f"the value at {path} has a type that is unsafe to load from a peer ({line}); "
            "if you trust its class, allow it with torch.serialization.add_safe_globals"
        ) from None


def _is_plain(tensor: torch.Tensor) -> bool:
    """Returns whether shape, dtype and bytes fully describe this tensor."""
    return (
        type(tensor) in (torch.Tensor, torch.nn.Parameter)
        and tensor.layout == torch.strided
        and not tensor.is_quantized
        and not tensor.is_meta
    )


def _is_writable(tensor: torch.Tensor) -> bool:
    """Returns whether raw bytes can be written directly into this tensor."""
    plain = _is_plain(tensor) and not tensor.is_conj() and not tensor.is_neg()
    return plain and tensor.is_contiguous() and (tensor.device.type == "cpu" or on_gpu(tensor))


def flatten(state: Any, omit: Iterable[torch.Tensor] = ()) -> tuple[Skeleton, list[torch.Tensor]]:
    """Returns a state's skeleton and its tensors. Only tensors that cannot be read in place are copied.

    For the tensors in `omit`, the receiver keeps its own.
    """
    omitted = {(tensor.data_ptr(), tensor.nbytes) for tensor in omit if _is_plain(tensor) and tensor.nbytes}
    tensors: list[torch.Tensor] = []

    def reference(tensor: torch.Tensor) -> int:
        plain = tensor.detach()
        tensors.append(plain if _is_writable(plain) else plain.cpu().resolve_conj().resolve_neg().contiguous())
        return len(tensors) - 1

    def walk(value: Any) -> Skeleton:
        if value is None or type(value) in (bool, int, float, str):
            return {"v": value}
        if type(value) is bytes:
            return {"b": base64.b64encode(value).decode()}
        if type(value) in (dict, OrderedDict):
            return {"d" if type(value) is dict else "od": [[walk(key), walk(item)] for key, item in value.items()]}
        if type(value) in (list, tuple):
            return {"l" if type(value) is list else "t": [walk(item) for item in value]}
        local = value.to_local() if isinstance(value, DTensor) else value
        if omitted and _is_plain(local) and (local.data_ptr(), local.nbytes) in omitted:
            return {"own": None}
        if isinstance(value, DTensor):
            return {"dt": {**describe(local), "spec": serialize(dtensor_spec(value))}}
        if isinstance(value, torch.Tensor) and _is_plain(value):
            return {"x": describe(value)}
        return {"p": serialize(value)}

    def describe(tensor: torch.Tensor) -> dict[str, Any]:
        dtype = str(tensor.dtype).removeprefix("torch.")
        return {"n": reference(tensor), "dtype": dtype, "shape": list(tensor.shape)}

    with torch.no_grad():
        return walk(state), tensors


def _reuse_or_allocate(payload: dict[str, Any], own: Any) -> torch.Tensor:
    """Returns `own` if it matches the description, and otherwise a new tensor."""
    dtype = _DTYPES.get(payload["dtype"])
    shape = tuple(payload["shape"])
    if dtype is None or any(not isinstance(size, int) or size < 0 for size in shape):
        raise TransportError(f"the peer sent a tensor with an invalid dtype or shape: {payload['dtype']} {shape}")
    if isinstance(own, torch.Tensor) and own.dtype == dtype and tuple(own.shape) == shape and _is_writable(own):
        return own.detach()
    return torch.empty(shape, dtype=dtype)


def unflatten(skeleton: Skeleton, own: Any = None, trusted: bool = False) -> tuple[Any, list[torch.Tensor]]:
    """Returns the state for a skeleton, and its tensors, which the caller must still fill.

    Tensors of the receiver's state `own` are reused where path, shape and dtype match. Raises TransportError if the
    skeleton is malformed or has a value that is unsafe to load. With `trusted`, any pickled value is loaded.
    """
    tensors: dict[int, torch.Tensor] = {}

    def allocate(payload: dict[str, Any], existing: Any) -> torch.Tensor:
        tensor = tensors[payload["n"]] = _reuse_or_allocate(payload, existing)
        return tensor

    def walk(node: Skeleton, existing: Any, path: str) -> Any:
        [(kind, payload)] = node.items()
        if kind == "v":
            return payload
        if kind in ("d", "od"):
            items = ((walk(key, None, path), item) for key, item in payload)
            children = existing if isinstance(existing, dict) else {}
            pairs = ((key, walk(item, children.get(key), f"{path}.{key}")) for key, item in items)
            return dict(pairs) if kind == "d" else OrderedDict(pairs)
        if kind in ("l", "t"):
            targets = (
                existing
                if isinstance(existing, (list, tuple)) and len(existing) == len(payload)
                else [None] * len(payload)
            )
            values = [walk(item, targets[i], f"{path}.{i}") for i, item in enumerate(payload)]
            return values if kind == "l" else tuple(values)
        if kind == "own" and isinstance(existing, torch.Tensor):
            return existing
        if kind == "b":
            return base64.b64decode(payload)
        if kind == "x":
            return allocate(payload, existing)
        if kind == "dt":
            local = allocate(payload, existing.to_local() if isinstance(existing, DTensor) else None)
            # Prefer the receiver's device mesh: the donor's refers to the donor's process groups.
            spec = dtensor_spec(existing) if isinstance(existing, DTensor) else deserialize(payload["spec"], path)
            return DTensor(local, spec, requires_grad=False)
        if kind == "p":
            return deserialize(payload, path, trusted)
        raise TransportError(f"the peer's state has an unknown node type at {path}")

    try:
        with torch.no_grad():
            state = walk(skeleton, own, "state")
        return state, [tensors[number] for number in range(len(tensors))]
    except (KeyError, ValueError, TypeError, AttributeError) as error:
        raise TransportError(f"the peer's description of its state is malformed: {error}") from None
