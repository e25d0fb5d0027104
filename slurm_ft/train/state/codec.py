"""Encodes a state as JSON, in a way that lets no stranger make the reader run code.

What JSON lacks is a tagged node, `{"~": kind, ...}`. There are two ways to store tensors:

- `encode` and `decode` make a *record*: small values, with their tensors inline.
- `flatten` and `unflatten` make a *skeleton*, which refers to tensors by index, so that they travel without a copy.
  It stores values of other types with torch.save, and signs them. The reader loads them with `weights_only`, unless it
  trusts the run's signature.

A stored snapshot has a record, so later releases must decode it. A skeleton stays within one job.
"""

from __future__ import annotations

import base64
import functools
import io
import json
import re
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Any

import torch

from slurm_ft.train import signing
from slurm_ft.train.patches.torch_internals import dtensor_spec
from slurm_ft.train.state.chunks import on_gpu, request_huge_pages
from slurm_ft.train.state.dtensor import DTensor
from slurm_ft.wire.peer_stream import TransportError

TAG = "~"
CONSTANT = b'{"~":"constant"}'
"""Holds the place of a `Constant` while a record is encoded. No other value gives this text."""
SCALARS = (bool, int, float, str, type(None))
SAVED_VALUE = "a value of a state"
"""The name under which a skeleton's pickles are signed."""
Node = dict[str, Any]
Skeleton = Any
"""Any JSON value."""


class UnsupportedValue(ValueError):
    """A value has a type that a record cannot store."""


class UnsafeValue(TransportError):
    """A skeleton has a type that the reader does not load. core/vote_errors.py knows it by name as no network fault."""


def dtype_of(name: str) -> torch.dtype:
    """Returns the torch dtype for a name such as `float32`. Raises ValueError if there is none."""
    dtype = getattr(torch, name, None)
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"torch has no type {name!r}")
    return dtype


# -- containers and scalars


def _to_json(value: Any, path: str, convert: Callable[[Any, str], Any]) -> Any:
    """Converts the built-in types, and leaves all others, including their subclasses, to `convert(value, path)`."""
    kind = type(value)
    if kind in SCALARS:
        return value
    if kind is bytes:
        return {TAG: "bytes", "v": base64.b64encode(value).decode()}
    if kind in (list, tuple):
        items = [_to_json(item, path, convert) for item in value]
        return items if kind is list else {TAG: "tuple", "v": items}
    if kind not in (dict, OrderedDict):
        return convert(value, path)
    items = [_to_json(item, f"{path}[{key!r}]", convert) for key, item in value.items()]
    is_json_object = kind is dict and TAG not in value and all(type(key) is str for key in value)
    if is_json_object:
        return dict(zip(value, items, strict=True))
    keys = [_to_json(key, path, convert) for key in value]
    return {TAG: kind.__name__, "k": keys, "v": items}


def _from_json(value: Any, own: Any, path: str, convert: Callable[[Node, Any, str], Any]) -> Any:
    """Reverses `_to_json`. `convert(node, own, path)` also gets the part of the state `own` that has the same path."""

    def sequence(items: list[Any]) -> list[Any]:
        corresponds = isinstance(own, list | tuple) and len(own) == len(items)
        return [_from_json(x, own[i] if corresponds else None, f"{path}.{i}", convert) for i, x in enumerate(items)]

    def pairs(items: Iterable[tuple[Any, Any]]) -> list[tuple[Any, Any]]:
        children = own if isinstance(own, dict) else {}
        return [(key, _from_json(item, children.get(key), f"{path}.{key}", convert)) for key, item in items]

    if isinstance(value, list):
        return sequence(value)
    if not isinstance(value, dict):
        return value
    match value.get(TAG):
        case None:
            return dict(pairs(value.items()))
        case "bytes":
            return base64.b64decode(value["v"])
        case "tuple":
            return tuple(sequence(value["v"]))
        case "dict" | "OrderedDict" as kind:
            keys = _from_json(value["k"], None, path, convert)
            items = pairs(zip(keys, value["v"], strict=True))
            return dict(items) if kind == "dict" else OrderedDict(items)
    return convert(value, own, path)


def _describe(tensor: torch.Tensor) -> Node:
    return {"dtype": str(tensor.dtype).removeprefix("torch."), "shape": list(tensor.shape)}


# -- records


class Constant(bytes):
    """Bytes that many records contain. They are converted to JSON only once, and are decoded as ordinary bytes."""

    @functools.cached_property
    def encoded(self) -> bytes:
        return encode(bytes(self))

    def __reduce__(self) -> tuple[Any, ...]:
        return bytes, (bytes(self),)


def encode(value: Any) -> bytes:
    """Serializes a record. Subclasses of built-in types become these. Raises UnsupportedValue for other types."""
    constants = []

    def convert(item: Any, path: str) -> Any:
        if not isinstance(item, Constant):
            return _to_inline(item, path)
        constants.append(item.encoded)
        return {TAG: "constant"}

    text = json.dumps(_to_json(value, "the state", convert), separators=(",", ":")).encode()
    if not constants:
        return text
    first, *rest = text.split(CONSTANT)
    pieces = [first]
    for constant, following in zip(constants, rest, strict=True):
        pieces += constant, following
    return b"".join(pieces)


def decode(data: bytes) -> Any:
    """Deserializes a record. Raises ValueError if the data is corrupt."""
    return _from_json(json.loads(data), None, "state", _from_inline)


def _to_inline(value: Any, path: str) -> Any:
    if isinstance(value, SCALARS):  # such as an IntEnum, which json writes as its value
        return value
    if isinstance(value, torch.Tensor):
        flat = value.detach().cpu().contiguous()
        raw = b""
        if flat.numel():
            raw = flat.as_strided((flat.numel(),), (1,)).view(torch.uint8).numpy().tobytes()
        return {TAG: "inline", **_describe(flat), "v": base64.b64encode(raw).decode()}
    for container in (list, tuple, dict):
        if isinstance(value, container):
            return _to_json(container(value), path, _to_inline)
    if isinstance(value, bytes | bytearray | memoryview):
        return _to_json(bytes(value), path, _to_inline)
    if hasattr(value, "item") and hasattr(value, "dtype"):  # a numpy scalar
        return _to_json(value.item(), path, _to_inline)
    raise UnsupportedValue(f"{path} holds a {type(value).__name__}, which cannot be kept")


def _from_inline(node: Node, own: Any, path: str) -> torch.Tensor:
    if node[TAG] != "inline":
        raise ValueError(f"the tag {node[TAG]!r} is unknown")
    dtype = dtype_of(node["dtype"])
    raw = base64.b64decode(node["v"])
    if not raw:
        return torch.empty(node["shape"], dtype=dtype)
    return torch.frombuffer(bytearray(raw), dtype=dtype).reshape(node["shape"])


# -- skeletons


def serialize(value: Any) -> str:
    """Returns the result of torch.save as text. Checkpoints store the positions of a StreamLoader like this."""
    buffer = io.BytesIO()
    torch.save(value, buffer)
    return base64.b64encode(buffer.getvalue()).decode()


def deserialize(text: str, path: str) -> Any:
    """Reverses `serialize`. Raises UnsafeValue for a class that could run code."""
    try:
        return torch.load(io.BytesIO(base64.b64decode(text)), weights_only=True)
    except Exception as error:
        found = re.search(r"WeightsUnpickler error: (.*?)(?:\. Please|$)", str(error), re.MULTILINE)
        raise UnsafeValue(
            f"the value at {path} has a type that is unsafe to load from a peer ({found[1] if found else error}); "
            "if you trust its class, allow it with torch.serialization.add_safe_globals"
        ) from None


def _to_saved(value: Any) -> Node:
    text = serialize(value)
    return {TAG: "saved", "v": text, "signature": signing.signature_of(SAVED_VALUE, text.encode()).hex()}


def _from_signed(node: Node) -> Any:
    """Loads a value of any type. Raises NotSigned: a connection proves the key only in its handshake."""
    signing.require(SAVED_VALUE, node["v"].encode(), bytes.fromhex(node["signature"]))
    return torch.load(io.BytesIO(base64.b64decode(node["v"])), weights_only=False)


def _is_plain(value: Any) -> bool:
    """Returns whether this is a tensor that its shape, dtype and bytes fully describe."""
    return (
        type(value) in (torch.Tensor, torch.nn.Parameter)
        and value.layout == torch.strided
        and not value.is_quantized
        and not value.is_meta
    )


def _is_writable(tensor: torch.Tensor) -> bool:
    """Returns whether raw bytes can be written directly into this tensor."""
    if not _is_plain(tensor) or not tensor.is_contiguous():
        return False
    if tensor.is_conj() or tensor.is_neg():  # its values differ from its memory
        return False
    return tensor.device.type == "cpu" or on_gpu(tensor)


def flatten(state: Any, omit: Iterable[torch.Tensor] = ()) -> tuple[Skeleton, list[torch.Tensor]]:
    """Returns a state's skeleton and its tensors. Only tensors that cannot be read in place are copied.

    For the tensors in `omit`, the receiver keeps its own.
    """
    omitted = {(tensor.data_ptr(), tensor.nbytes) for tensor in omit if _is_plain(tensor) and tensor.nbytes}
    tensors: list[torch.Tensor] = []
    serialize_spec = functools.cache(serialize)  # layers repeat their specs, and peers wait for this function

    def reference(tensor: torch.Tensor) -> Node:
        plain = tensor.detach()
        if not _is_writable(plain):
            plain = plain.cpu().resolve_conj().resolve_neg().contiguous()
        tensors.append(plain)
        return {"n": len(tensors) - 1, **_describe(tensor)}

    def convert(value: Any, path: str) -> Node:
        shard = value.to_local() if isinstance(value, DTensor) else value
        if omitted and _is_plain(shard) and (shard.data_ptr(), shard.nbytes) in omitted:
            return {TAG: "own"}
        if isinstance(value, DTensor):
            return {TAG: "shard", **reference(shard), "spec": serialize_spec(dtensor_spec(value))}
        if _is_plain(value):
            return {TAG: "tensor", **reference(value)}
        return _to_saved(value)

    with torch.no_grad():
        return _to_json(state, "state", convert), tensors


def unflatten(skeleton: Skeleton, own: Any = None, trusted: bool = False) -> tuple[Any, list[torch.Tensor]]:
    """Returns the state for a skeleton, and its tensors, which the caller must still fill.

    Tensors of the receiver's state `own` are reused where path, shape and dtype match. Raises TransportError if the
    skeleton is malformed or has a value that is unsafe to load. With `trusted`, any signed value is loaded.
    """
    tensors: dict[int, torch.Tensor] = {}

    def allocate(node: Node, existing: Any) -> torch.Tensor:
        tensors[node["n"]] = _reuse_or_allocate(node, existing)
        return tensors[node["n"]]

    def convert(node: Node, existing: Any, path: str) -> Any:
        match node[TAG]:
            case "own" if isinstance(existing, torch.Tensor):
                return existing
            case "tensor":
                return allocate(node, existing)
            case "shard" if isinstance(existing, DTensor):
                # The receiver's device mesh, because the donor's refers to the donor's process groups.
                return DTensor(allocate(node, existing.to_local()), dtensor_spec(existing), requires_grad=False)
            case "shard":
                return DTensor(allocate(node, None), deserialize(node["spec"], path), requires_grad=False)
            case "saved" if trusted:
                return _from_signed(node)
            case "saved":
                return deserialize(node["v"], path)
        raise TransportError(f"the peer's state has an unknown node type at {path}")

    try:
        with torch.no_grad():
            state = _from_json(skeleton, own, "state", convert)
        return state, [tensors[number] for number in range(len(tensors))]
    except (KeyError, ValueError, TypeError, AttributeError) as error:
        raise TransportError(f"the peer's description of its state is malformed: {error}") from None


def _reuse_or_allocate(node: Node, own: Any) -> torch.Tensor:
    """Returns `own` if it matches the description, and otherwise a new tensor."""
    dtype = dtype_of(node["dtype"])
    shape = tuple(node["shape"])
    if any(not isinstance(size, int) or size < 0 for size in shape):
        raise ValueError(f"a tensor has the shape {shape}")
    matches = isinstance(own, torch.Tensor) and own.dtype == dtype and tuple(own.shape) == shape
    if matches and _is_writable(own):
        return own.detach()
    tensor = torch.empty(shape, dtype=dtype)
    request_huge_pages(tensor)
    return tensor
