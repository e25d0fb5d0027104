"""One process writes into the memory of another over libfabric: by the network card where it can, else by sockets.

    receiver   port = Port(node=host); place = port.expose(address, size)     tells port.provider, port.address, place
    donor      port = Port(provider, host); port.lend(address, size); peer = port.connect(address of the receiver)
               port.write(peer, [WriteSegment(from, size, place.address, place.key)], seconds)

libfabric is opened when the first port is. Without it, or without a provider that can do this, `Port` raises
`Unavailable`. Closing a port ends all that is under way, so use it in a `with` block.
"""

from __future__ import annotations

import ctypes
import functools
import os
import weakref
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from slurm_ft.native.errors import Status, Unavailable
from slurm_ft.native.library import Library, path_of

if TYPE_CHECKING:
    from typing import Self  # newer than the Python of some images

KINDS = {"cpu": 0, "cuda": 1, "rocm": 2}

_int, _u64, _text, _size = ctypes.c_int, ctypes.c_uint64, ctypes.c_char_p, ctypes.c_size_t
_pu64, _psize = ctypes.POINTER(_u64), ctypes.POINTER(_size)


class Place(ctypes.Structure):
    """`sft_fabric_place`: where exposed memory is for its writers."""

    _fields_ = (("address", _u64), ("key", _u64))


class WriteSegment(ctypes.Structure):
    """`sft_fabric_piece`: bytes that lie together at both ends."""

    _fields_ = (("source", _u64), ("bytes", _u64), ("address", _u64), ("key", _u64))


SIGNATURES: dict[str, tuple[Any, ...]] = {
    "sft_fabric_open": (_text, _text, _int, _pu64),
    "sft_fabric_provider": (_u64, _text, _size),
    "sft_fabric_address": (_u64, _text, _psize),
    "sft_fabric_expose": (_u64, _u64, _u64, _int, _int, ctypes.POINTER(Place)),
    "sft_fabric_lend": (_u64, _u64, _u64, _int, _int),
    "sft_fabric_connect": (_u64, _text, _size, _pu64),
    "sft_fabric_write": (_u64, _u64, ctypes.POINTER(WriteSegment), _int, _int),
    "sft_fabric_close": (_u64,),
}


@functools.cache
def _library(path: Path) -> Library:
    if not path.is_file():
        raise Unavailable("fabric: its library was not built", Status.ABSENT, "scripts/build_native builds it")
    # A library that libfabric loads ends the process on SIGTERM unless told not to. The program gets its signals back
    # when libfabric is open, but one may come before.
    os.environ.setdefault("IPATH_NO_BACKTRACE", "1")
    return Library(path, SIGNATURES)


class Port:
    """An endpoint with the memory that is registered for it.

    provider  as libfabric calls it; its first choice between hosts by default
    node      the name or address by which peers reach this host, for providers that use IP
    gpu       whether GPU memory will be registered
    """

    def __init__(self, provider: str = "", node: str = "", gpu: bool = False) -> None:
        self._library = _library(path_of("fabric"))
        handle = _u64()
        self._library.call("sft_fabric_open", provider.encode(), node.encode(), gpu, ctypes.byref(handle))
        self._handle = handle.value
        self._closer = weakref.finalize(self, _close, self._library, self._handle, os.getpid())
        self._closer.atexit = False
        text = ctypes.create_string_buffer(256)
        self._library.call("sft_fabric_provider", self._handle, text, len(text))
        self.provider = text.value.decode(errors="replace")
        address, size = ctypes.create_string_buffer(512), _size(512)
        self._library.call("sft_fabric_address", self._handle, address, ctypes.byref(size))
        self.address = address.raw[: size.value]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def expose(self, address: int, size: int, kind: str = "cpu", device: int = 0) -> Place:
        """Let peers write there until `close`. The memory has to live as long."""
        place = Place()
        self._library.call("sft_fabric_expose", self._handle, address, size, KINDS[kind], device, ctypes.byref(place))
        return place

    def lend(self, address: int, size: int, kind: str = "cpu", device: int = 0) -> None:
        """Register memory to write from. It has to live until `close`."""
        self._library.call("sft_fabric_lend", self._handle, address, size, KINDS[kind], device)

    def connect(self, address: bytes) -> int:
        """The number of a peer for `write`."""
        peer = _u64()
        self._library.call("sft_fabric_connect", self._handle, address, len(address), ctypes.byref(peer))
        return peer.value

    def write(self, peer: int, pieces: Sequence[WriteSegment], seconds: float) -> None:
        """Returns when all is in the peer's memory. Raises PeerLost, or TimedOut: then some may still arrive, until
        this port is closed."""
        row = (WriteSegment * len(pieces))(*pieces)
        self._library.call("sft_fabric_write", self._handle, peer, row, len(row), int(seconds * 1000))

    def close(self) -> None:
        """End what is under way. No memory is read or written after it."""
        self._closer()


def _close(library: Library, handle: int, owner: int) -> None:
    if os.getpid() == owner:  # a forked child has none of its threads
        library.call("sft_fabric_close", handle)
