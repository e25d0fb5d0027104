"""One-sided writes into another process's memory through libfabric, using RDMA if available and sockets otherwise.

    # Receiver: sends port.provider, port.address and remote to the sender.
    port = Port(node=host)
    remote = port.expose(address, size)

    # Sender
    port = Port(provider, host)
    port.lend(source, size)
    peer = port.connect(receiver_address)
    port.write(peer, [WriteSegment(source, size, remote.address, remote.key)], seconds)

The first `Port` loads libfabric, and raises `Unavailable` if libfabric or a suitable provider is missing. Use ports in
a `with` block: closing one cancels its transfers.
"""

from __future__ import annotations

import ctypes
import functools
import os
import weakref
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from slurm_ft.native.errors import Status, TimedOut, Unavailable
from slurm_ft.native.library import Library, path_of
from slurm_ft.util.installation import native_build_hint

if TYPE_CHECKING:
    from typing import Self  # needs Python 3.11, and some container images have an older one

KINDS = {"cpu": 0, "cuda": 1, "rocm": 2}
RDMA_PROVIDERS = ("cxi", "efa", "verbs;ofi_rxm")
CLOSE_SECONDS = 10.0
VERBS_CARDS = Path("/sys/class/infiniband")
VERBS_DEFAULTS = {
    # The cache lets peers read and write all registered memory, whatever access was asked for, and keeps keys valid.
    "FI_MR_CACHE_MAX_COUNT": "0",
    # ofi_rxm asks for 256 queue entries for each of 1,024 peers by default. Soft-RoCE has 32,767, and a port few peers.
    "FI_UNIVERSE_SIZE": "64",
}

_never_freed: list[object] = []

_int = ctypes.c_int
_u64 = ctypes.c_uint64
_text = ctypes.c_char_p
_size = ctypes.c_size_t
_pu64 = ctypes.POINTER(_u64)
_psize = ctypes.POINTER(_size)


class RemoteAddress(ctypes.Structure):
    """The address and key that a peer needs to write to exposed memory (`sft_fabric_remote`)."""

    _fields_ = (("address", _u64), ("key", _u64))


class WriteSegment(ctypes.Structure):
    """A byte range that is contiguous in both the sender and the receiver (`sft_fabric_segment`)."""

    _fields_ = (("source", _u64), ("bytes", _u64), ("address", _u64), ("key", _u64))


SIGNATURES: dict[str, tuple[Any, ...]] = {
    "sft_fabric_open": (_text, _text, _int, _pu64),
    "sft_fabric_provider": (_u64, _text, _size),
    "sft_fabric_address": (_u64, _text, _psize),
    "sft_fabric_expose": (_u64, _u64, _u64, _int, _int, ctypes.POINTER(RemoteAddress)),
    "sft_fabric_lend": (_u64, _u64, _u64, _int, _int),
    "sft_fabric_connect": (_u64, _text, _size, _pu64),
    "sft_fabric_write": (_u64, _u64, ctypes.POINTER(WriteSegment), _int, _int),
    "sft_fabric_close_within": (_u64, _int),
}


@functools.cache
def _library(path: Path) -> Library:
    if not path.is_file():
        raise Unavailable("fabric: the native library was not built", Status.ABSENT, native_build_hint())
    # Without this variable, a dependency of libfabric installs a SIGTERM handler that exits. The original handlers are
    # restored after libfabric is loaded, but a signal could arrive before that.
    os.environ.setdefault("IPATH_NO_BACKTRACE", "1")
    # Not on EFA or Slingshot, where NCCL's plugin uses the same libfabric and would get these settings too.
    if any((card / "device/driver").resolve().name != "efa" for card in VERBS_CARDS.glob("*")):
        for name, value in VERBS_DEFAULTS.items():
            os.environ.setdefault(name, value)
    return Library(path, SIGNATURES)


class Port:
    """A libfabric endpoint and its registered memory.

    Args:
        provider: The libfabric provider name. Default: one of `RDMA_PROVIDERS`, or else any inter-node provider.
        node: The name or address at which peers reach this node. Used by IP-based providers.
        gpu: Whether GPU memory will be registered.
        cards: Network cards such as `mlx5_2` or `cxi1`. The port uses the first that the provider serves, if any.

    Attributes:
        owners: Add the objects that own registered memory. They stay alive until the port has really closed.
    """

    def __init__(self, provider: str = "", node: str = "", gpu: bool = False, cards: Sequence[str] = ()) -> None:
        self._library = _library(path_of("fabric"))
        handle = _u64()
        self._library.call(
            "sft_fabric_open", provider.encode(), " ".join([node, *cards]).encode(), gpu, ctypes.byref(handle)
        )
        self._handle = handle.value
        self.owners: list[object] = []
        self._finalizer = weakref.finalize(self, _close, self._library, self._handle, os.getpid(), self.owners)
        self._finalizer.atexit = False
        text = ctypes.create_string_buffer(256)
        self._library.call("sft_fabric_provider", self._handle, text, len(text))
        self.provider = text.value.decode(errors="replace")
        address = ctypes.create_string_buffer(512)
        size = _size(512)
        self._library.call("sft_fabric_address", self._handle, address, ctypes.byref(size))
        self.address = address.raw[: size.value]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def expose(self, address: int, size: int, kind: str = "cpu", device: int = 0) -> RemoteAddress:
        """Registers memory that peers may write to. It must stay allocated until `close`."""
        remote = RemoteAddress()
        self._library.call("sft_fabric_expose", self._handle, address, size, KINDS[kind], device, ctypes.byref(remote))
        return remote

    def lend(self, address: int, size: int, kind: str = "cpu", device: int = 0) -> None:
        """Registers memory as a source for `write`. It must stay allocated until `close`."""
        self._library.call("sft_fabric_lend", self._handle, address, size, KINDS[kind], device)

    def connect(self, address: bytes) -> int:
        """Returns the peer ID that `write` takes for the port at `address`."""
        peer = _u64()
        self._library.call("sft_fabric_connect", self._handle, address, len(address), ctypes.byref(peer))
        return peer.value

    def write(self, peer: int, segments: Sequence[WriteSegment], seconds: float) -> None:
        """Writes the segments and blocks until they are in the peer's memory.

        Raises PeerLost or TimedOut. After a timeout, data may still arrive until this port is closed.
        """
        array = (WriteSegment * len(segments))(*segments)
        self._library.call("sft_fabric_write", self._handle, peer, array, len(array), int(seconds * 1000))

    def close(self) -> None:
        """Cancels all transfers. No registered memory is accessed afterward.

        Raises TimedOut after `CLOSE_SECONDS` if the provider hangs. It may then still access the memory.
        """
        self._finalizer()


def _close(library: Library, handle: int, pid: int, owners: list[object]) -> None:
    if os.getpid() != pid:  # a forked child does not have the port's threads
        return
    try:
        library.call("sft_fabric_close_within", handle, int(CLOSE_SECONDS * 1000))
    except TimedOut:
        _never_freed.extend(owners)
        raise
    owners.clear()
