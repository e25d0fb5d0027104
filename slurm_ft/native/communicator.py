"""Abortable collectives over NCCL, RCCL or shared memory."""

from __future__ import annotations

import contextlib
import ctypes
import os
import threading
import weakref
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from slurm_ft.native.errors import InvalidUse, NativeError, Status
from slurm_ft.native.library import Library
from slurm_ft.native.region import TYPES, region_of

if TYPE_CHECKING:
    from typing import Self  # needs Python 3.11, and some container images have an older one

REDUCTIONS = {"sum": 0, "product": 1, "max": 2, "min": 3}


ID_BYTES = 128
DEFAULT_TIMEOUT = 10.0
MAX_MILLISECONDS = (1 << 31) - 1


def unique_id(library: Library) -> bytes:
    """Returns a new 128-byte group ID for `Communicator.create`.

    One rank creates the ID and sends it to the others. With RCCL, this requires a GPU.

    Args:
        library: A library returned by `load`.

    Raises:
        Unsupported: NCCL or RCCL is not installed.
    """
    raw = (ctypes.c_ubyte * ID_BYTES)()
    library.call("sft_comm_id", raw)
    return bytes(raw)


class Communicator:
    """One rank's handle for a group of ranks.

    `create`, `split`, `shrink` and the collectives only start their work. Follow them with `wait`, which always has a
    timeout. The communicator keeps the buffers of operations alive while they run.

    On GPUs, starting a collective blocks behind an unfinished `split` or `shrink`, and while RCCL connects on demand.
    An `abort` from another thread ends that.

    The host library reports a lost peer as `PeerLost`. On GPUs, there may be only `TimedOut`. After either, call
    `abort` and `close`, then create a communicator with a new ID. Do so in every rank. NCCL and RCCL can hang in an
    abort: if `abort` keeps raising `TimedOut`, exit the process.

        library = native.load()
        group = native.unique_id(library)  # one rank creates and shares it, and stays alive until all have joined
        with native.Communicator.create(library, group, rank, ranks) as comm:
            comm.wait(30)  # waits for all ranks, or raises TimedOut
            comm.all_reduce(tensor)  # does not block
            comm.wait(30)  # waits for the result, or raises PeerLost or TimedOut

    RCCL 2.27.7 behaves as follows, as tested without a GPU:

    - If a peer on another node is killed, the rank that receives from it gets `PeerLost`. A frozen peer, or a peer on
      the same node that dies, causes only `TimedOut`.
    - By RCCL's source, a peer on the same node that aborts can make a running collective complete with wrong values.
      After a failure in any rank, discard the last result in all ranks.
    - While a collective is stuck, `shrink` does not finish, and a new group on that GPU connects only after the abort.
      `comm.shrink([lost])` works on an idle communicator.
    - If a peer never joins, the setup occupies a CPU core until `abort` or `close`. Other groups work meanwhile.
    - Aborting a connected group with one rank per node frees its threads, descriptors and memory. Other aborts leak:
      see `slurm-ft docs limits the-native-library`.

    Attributes:
        library: The native library that runs the collectives.
    """

    def __init__(self, library: Library, handle: int, parent: Communicator | None = None) -> None:
        self.library = library
        self._parent = parent  # until this one is set up, which the parent's finalizer would abort
        self._handle = handle
        self._buffers: list[Any] = []
        self._finalizer = weakref.finalize(self, _finalize, library, handle, os.getpid(), self._buffers)
        self._finalizer.atexit = False

    @classmethod
    def create(cls, library: Library, group: bytes, rank: int, ranks: int, device: int = 0) -> Self:
        """Starts joining a group. Call `wait` on the result to block until all ranks have joined.

        Args:
            library: A library returned by `load`.
            group: The ID from `unique_id`, the same on all ranks.
            rank: The rank of this process.
            ranks: The world size.
            device: The device index.

        Raises:
            InvalidUse: The ID, rank or device is invalid.
        """
        if len(group) != ID_BYTES:
            raise InvalidUse(f"a group ID must have {ID_BYTES} bytes, not {len(group)}", Status.INVALID)
        handle = ctypes.c_uint64()
        library.call("sft_comm_create", device, group, _check_int32(rank), _check_int32(ranks), ctypes.byref(handle))
        return cls(library, handle.value)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if self._finalizer.alive:
            self.close(DEFAULT_TIMEOUT if error is None else 0.0)

    def ready(self) -> bool:
        """Returns whether all started operations have finished, without blocking.

        Raises:
            NativeError: An operation failed.
        """
        return self.library.call("sft_comm_state", self._handle) is Status.OK

    def wait(self, seconds: float = DEFAULT_TIMEOUT) -> None:
        """Blocks until all started operations have finished.

        Args:
            seconds: The timeout.

        Raises:
            TimedOut: The timeout expired. The operations keep running.
            PeerLost: Another rank died, left or aborted. RCCL does not notice that within a node.
            Aborted: This communicator was aborted.
        """
        self.library.call("sft_comm_wait", self._handle, _milliseconds(seconds))
        self._buffers.clear()
        self._parent = None

    def all_reduce(self, data: Any, out: Any = None, reduction: str = "sum", stream: int = 0) -> None:
        """Starts an all-reduce.

        Args:
            data: A contiguous tensor, a writable buffer or a `Region`.
            out: The destination, with the same type and length. Default: reduce in place.
            reduction: "sum", "product", "max" or "min".
            stream: A CUDA or HIP stream handle, or 0 for the communicator's own stream.

        Raises:
            InvalidUse: An argument is invalid, or the group is still being set up.
        """
        source = region_of(data)
        target = source if out is None else region_of(out)
        if (source.length, source.dtype) != (target.length, target.dtype):
            raise InvalidUse("data and out differ in type or size", Status.INVALID)
        if reduction not in REDUCTIONS:
            raise InvalidUse(f"unknown reduction {reduction}; use one of {', '.join(REDUCTIONS)}", Status.INVALID)
        kind = TYPES[source.dtype][0]
        arguments = (source.address, target.address, source.length, kind, REDUCTIONS[reduction], stream)
        self._start("sft_comm_all_reduce", arguments, (source, target))

    def broadcast(self, data: Any, root: int = 0, stream: int = 0) -> None:
        """Starts copying the root's data to all other ranks.

        Args:
            data: A contiguous tensor, a writable buffer or a `Region`.
            root: The source rank.
            stream: A CUDA or HIP stream handle, or 0 for the communicator's own stream.

        Raises:
            InvalidUse: An argument is invalid, or the group is still being set up.
        """
        target = region_of(data)
        kind = TYPES[target.dtype][0]
        self._start("sft_comm_broadcast", (target.address, target.length, kind, _check_int32(root), stream), (target,))

    def split(self, colour: int, key: int = 0) -> Communicator | None:
        """Splits the group, like `ncclCommSplit`. All ranks must call it.

        Call `wait` on the result, or on this communicator if there is none, before you abort or close this one.

        Args:
            colour: Ranks that pass the same value form a new group. -1 joins none.
            key: Determines the rank order in the new group.

        Returns:
            The new communicator, or None if `colour` is -1.

        Raises:
            Unsupported: The library lacks `Feature.SPLIT`.
        """
        child = ctypes.c_uint64()
        self.library.call("sft_comm_split", self._handle, _check_int32(colour), _check_int32(key), ctypes.byref(child))
        return Communicator(self.library, child.value, self) if child.value else None

    def shrink(self, excluded: Collection[int]) -> Communicator:
        """Starts creating a communicator without the excluded ranks, and returns it.

        All remaining ranks must call it. They keep their relative order. Call `wait` on the result before you abort or
        close this communicator. On GPUs, that may time out if a collective is stuck: then abort and close both.

        Args:
            excluded: The ranks to remove, the same for every caller.

        Raises:
            Unsupported: The library lacks `Feature.SHRINK`.
        """
        ranks = (ctypes.c_int * max(len(excluded), 1))(*(_check_int32(rank) for rank in excluded))
        child = ctypes.c_uint64()
        self.library.call("sft_comm_shrink", self._handle, ranks, len(excluded), ctypes.byref(child))
        return Communicator(self.library, child.value, self)

    def abort(self, seconds: float = DEFAULT_TIMEOUT) -> None:
        """Aborts this rank's setup or operations. May be called from any thread.

        On GPUs, peers may get no error, so each rank must abort.

        Args:
            seconds: The timeout.

        Raises:
            TimedOut: The abort is still running. If NCCL or RCCL hangs in it, the process must exit.
        """
        self.library.call("sft_comm_abort", self._handle, _milliseconds(seconds))

    def close(self, seconds: float = DEFAULT_TIMEOUT) -> None:
        """Waits for running operations and leaves the group.

        Args:
            seconds: The timeout after which running operations are aborted. That abort finishes in the background.

        Raises:
            InvalidUse: The communicator is already closed.
        """
        milliseconds = _milliseconds(seconds)
        self._finalizer.detach()
        self._parent = None
        _close(self.library, self._handle, self._buffers, milliseconds)

    def _start(self, name: str, arguments: tuple[int, ...], buffers: tuple[Any, ...]) -> None:
        self._buffers.extend(buffers)
        self.library.call(name, self._handle, *arguments)


def _check_int32(value: int) -> int:
    if not -(1 << 31) <= value < 1 << 31:
        raise InvalidUse(f"{value} does not fit in a 32-bit integer", Status.INVALID)
    return value


def _milliseconds(seconds: float) -> int:
    if not 0 <= seconds < 1e6:
        raise InvalidUse(f"timeout of {seconds} s is out of range", Status.INVALID)
    return round(seconds * 1000)


def _finalize(library: Library, handle: int, owner: int, buffers: list[Any]) -> None:
    """Finalizes a Communicator that was not closed. Aborts its operations before releasing their buffers."""
    if os.getpid() == owner:
        _close(library, handle, buffers, 0)


def _close(library: Library, handle: int, buffers: list[Any], milliseconds: int) -> None:
    in_use = buffers.copy()
    buffers.clear()
    if library.call("sft_comm_close", handle, milliseconds) is Status.IN_PROGRESS and in_use:
        arguments = library, handle, in_use
        threading.Thread(target=_hold_until_aborted, args=arguments, name="slurm-ft-close", daemon=True).start()


def _hold_until_aborted(library: Library, handle: int, buffers: list[Any]) -> None:
    """Keeps `buffers` alive, because a kernel may write to them until the abort has finished."""
    with contextlib.suppress(NativeError):  # it has finished already
        library.call("sft_comm_abort", handle, MAX_MILLISECONDS)
