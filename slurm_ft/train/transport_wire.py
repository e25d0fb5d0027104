"""The bytes between a donor and a receiver: small messages, chunks; and a state taken apart for them.

    (both prove that they hold the run's key, see slurm_ft/peer_stream.py; the donor is who listens)
    receiver   {"step": N, "seconds": T}
    donor      {"ok": true, "skeleton": ...}     or {"ok": false, "why": "..."}
    receiver   GET (chunk, digest of what it has of it, or zeros), any number, without waiting for answers
    donor      CHUNK (same, sent or put, bytes, digest) and the bytes, in the order of the GETs

A receiver that has opened its memory to the donor (see transport_fabric) says so before its first GET: a GET of the
chunk INVITE, and {"provider": ..., "address": ..., "places": ...}. Chunks are then `put`, and no bytes follow.

Both ends parse nothing but JSON and lengths of each other.

A state is a skeleton of plain JSON, with a reference where a tensor is, and the tensors' bytes in the order of the
references. A value that is nothing of this kind is kept as torch.save writes it, and read with weights_only: so a
donor cannot have a receiver run code, and a value that needs code to be read is an error that names it.
"""

from __future__ import annotations

import base64
import io
import os
import re
import struct
from collections import OrderedDict
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.paths import RunPaths
from slurm_ft.peer_stream import HANDSHAKE_SECONDS as HANDSHAKE_SECONDS
from slurm_ft.peer_stream import Connection as Connection
from slurm_ft.peer_stream import PeerGone as PeerGone
from slurm_ft.peer_stream import Refused as Refused
from slurm_ft.peer_stream import TransportError as TransportError
from slurm_ft.peer_stream import client_handshake as client_handshake
from slurm_ft.peer_stream import derived_key
from slurm_ft.peer_stream import server_handshake as server_handshake
from slurm_ft.train.transport_chunks import on_gpu

PURPOSE = b"slurm-ft checkpoint transport, version 1"


def transport_key(environ: Mapping[str, str] = os.environ) -> bytes:
    """The run's key for this purpose, 32 bytes: from the run's 0700 folder `secret/`, or the file that
    SLURM_FT_TRANSPORT_KEY names. Raises UsageError when there is no secret to derive it from."""
    given = environ.get(env.TRANSPORT_KEY)
    if given:
        return derived_key(Path(given), PURPOSE)
    if environ.get(env.RUN):
        return derived_key(RunPaths(environ[env.RUN]).transport_secret, PURPOSE)
    raise UsageError(
        "the checkpoint transport has no secret: this rank is in no run of slurm-ft",
        f"set {env.TRANSPORT_KEY} to a file of mode 0600 with 32 random bytes, the same for all replicas",
    )


GET = struct.Struct("<Q16s")
CHUNK = struct.Struct("<BQ16s")
SAME, SENT, PUT = 0, 1, 2
INVITE = (1 << 64) - 1
NOTHING = bytes(16)
_DTYPES = {str(value).removeprefix("torch."): value for value in vars(torch).values() if isinstance(value, torch.dtype)}

Skeleton = dict[str, Any]


def _saved(value: Any) -> str:
    buffer = io.BytesIO()
    torch.save(value, buffer)
    return base64.b64encode(buffer.getvalue()).decode()


def _loaded(text: str, path: str) -> Any:
    try:
        return torch.load(io.BytesIO(base64.b64decode(text)), weights_only=True)
    except Exception as error:
        [line] = re.findall(r"WeightsUnpickler error: (.*?)(?:\. Please|$)", str(error), re.MULTILINE)[:1] or [error]
        raise TransportError(
            f"the value at {path} is of a kind that is not read from a peer ({line}); "
            "if you trust its class, allow it with torch.serialization.add_safe_globals"
        ) from None


def _is_plain(tensor: torch.Tensor) -> bool:
    """Whether shape, dtype and bytes are all there is to this tensor."""
    return (
        type(tensor) in (torch.Tensor, torch.nn.Parameter)
        and tensor.layout == torch.strided
        and not tensor.is_quantized
        and not tensor.is_meta
    )


def _is_writable(tensor: torch.Tensor) -> bool:
    """Whether bytes can be put into this tensor as they are."""
    plain = _is_plain(tensor) and not tensor.is_conj() and not tensor.is_neg()
    return plain and tensor.is_contiguous() and (tensor.device.type == "cpu" or on_gpu(tensor))


def take_apart(state: Any) -> tuple[Skeleton, list[torch.Tensor]]:
    """The skeleton of a state and its tensors: contiguous, and where they are if `ChunkRow` can read them there."""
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
        if isinstance(value, DTensor):
            local = value.to_local()
            return {"dt": {**describe(local), "spec": _saved(value._spec)}}
        if isinstance(value, torch.Tensor) and _is_plain(value):
            return {"x": describe(value)}
        return {"p": _saved(value)}

    def describe(tensor: torch.Tensor) -> dict[str, Any]:
        dtype = str(tensor.dtype).removeprefix("torch.")
        return {"n": reference(tensor), "dtype": dtype, "shape": list(tensor.shape)}

    with torch.no_grad():
        return walk(state), tensors


def _new(told: dict[str, Any], own: Any) -> torch.Tensor:
    """A place for a tensor: `own` where it fits, else new memory."""
    dtype, shape = _DTYPES.get(told["dtype"]), tuple(told["shape"])
    if dtype is None or any(not isinstance(size, int) or size < 0 for size in shape):
        raise TransportError(f"the peer sends a tensor of an unknown kind: {told['dtype']} {shape}")
    if isinstance(own, torch.Tensor) and own.dtype == dtype and tuple(own.shape) == shape and _is_writable(own):
        return own.detach()
    return torch.empty(shape, dtype=dtype)


def put_together(skeleton: Skeleton, own: Any = None) -> tuple[Any, list[torch.Tensor]]:
    """The state of this skeleton and its tensors, which are still to be filled.

    A tensor of `own`, the receiver's state, is used in place where path, shape and dtype are the same.
    Raises TransportError for a skeleton that is damaged or has a value that may not be read.
    """
    tensors: dict[int, torch.Tensor] = {}

    def place(told: dict[str, Any], mine: Any) -> torch.Tensor:
        tensor = tensors[told["n"]] = _new(told, mine)
        return tensor

    def walk(node: Skeleton, mine: Any, path: str) -> Any:
        [(kind, told)] = node.items()
        if kind == "v":
            return told
        if kind in ("d", "od"):
            items = ((walk(key, None, path), item) for key, item in told)
            known = mine if isinstance(mine, dict) else {}
            pairs = ((key, walk(item, known.get(key), f"{path}.{key}")) for key, item in items)
            return dict(pairs) if kind == "d" else OrderedDict(pairs)
        if kind in ("l", "t"):
            places = mine if isinstance(mine, (list, tuple)) and len(mine) == len(told) else [None] * len(told)
            row = [walk(item, places[i], f"{path}.{i}") for i, item in enumerate(told)]
            return row if kind == "l" else tuple(row)
        if kind == "b":
            return base64.b64decode(told)
        if kind == "x":
            return place(told, mine)
        if kind == "dt":
            local = place(told, mine.to_local() if isinstance(mine, DTensor) else None)
            # The receiver's own mesh is the right one; a mesh from a peer has the peer's groups.
            spec = mine._spec if isinstance(mine, DTensor) else _loaded(told["spec"], path)
            return DTensor(local, spec, requires_grad=False)
        if kind == "p":
            return _loaded(told, path)
        raise TransportError(f"the peer's state has something unknown at {path}")

    try:
        with torch.no_grad():
            state = walk(skeleton, own, "state")
        return state, [tensors[number] for number in range(len(tensors))]
    except (KeyError, ValueError, TypeError, AttributeError) as error:
        raise TransportError(f"the peer's description of its state is damaged: {error}") from None
