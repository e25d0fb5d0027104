"""What real ranks and keepers touch besides edges.py: memory, storage, torch.distributed and their own process."""

from __future__ import annotations

import argparse
import atexit
import concurrent.futures.thread
import contextlib
import errno
import fcntl
import os
import resource
import signal
import sys
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING

import torch.distributed as dist
from pytest import MonkeyPatch

from slurm_ft.keeper import address, pieces, server, store
from slurm_ft.keeper.network import Listener
from slurm_ft.train.events import Publisher
from slurm_ft.train.patches import import_hooks, observer, torch_internals
from slurm_ft.train.runtime import timeouts
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.stopping import sigterm
from slurm_ft.train.single_replica.jit import hand_over
from slurm_ft.train.single_replica.memory.snapshots import SnapshotBuffer
from slurm_ft.train.state import rng
from slurm_ft.util import capacity, procfs, syscalls
from tests.simulations.virtual import distributed, stdlib
from tests.simulations.virtual.edges import Attributes, Objects, nothing, replacing
from tests.simulations.virtual.kernel import pause, sleep, this_process

if TYPE_CHECKING:
    from tests.simulations.virtual.cluster import Cluster

PLENTY = 1 << 40
OTHER_DESCRIPTORS = 2000
"""More than a story opens for files and mappings."""
FINALIZED = (store.HeldDescriptors, pieces.Piece, server._OwnedDescriptor)
"""The classes that close a descriptor when they are collected."""


class Hardware:
    """The state of the memory and the storage, which a story may change at any time."""

    def __init__(self) -> None:
        self.full_folder: Path | None = None  # in which no file can be created
        self.without_memory: set[str] = set()
        self.flush_seconds = 0.0
        self.copy_seconds = 0.0  # of a snapshot, into the keeper's memory
        self.stores: dict[int, pieces.PieceStore] = {}  # by the PID of their keeper

    def is_full(self, path: str | Path) -> bool:
        return self.full_folder is not None and Path(path).is_relative_to(self.full_folder)


class _Spent:
    """Replaces the class of an object whose descriptor has been closed."""


class _MemoryDescriptors:
    """Numbers a story's memory above its other files, so that the memory of killed processes can be closed at the end.

    A mapping has a duplicate with the lowest free number. That must stay open, because the mapping will close it.
    """

    def __init__(self) -> None:
        self._earlier = set(procfs.descriptors())
        self._first = len(self._earlier) + OTHER_DESCRIPTORS

    def duplicate(self, descriptor: int) -> int:
        return fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, self._first)

    def close(self) -> None:
        for number, target in procfs.descriptors().items():
            if number >= self._first and number not in self._earlier and target.startswith("/memfd:slurm-ft"):
                os.close(number)


def _before(action: Callable[[], None], real: Callable) -> Callable:
    def call(*arguments, **options):
        action()
        return real(*arguments, **options)

    return call


def _recording(real: Callable, record: Callable[[object], None]) -> Callable:
    def initialize(self, *arguments, **options) -> None:
        real(self, *arguments, **options)
        record(self)

    return initialize


def _storage(hardware: Hardware) -> Attributes:
    real_open = os.open

    def open_file(path, flags: int, *arguments, **options) -> int:
        if flags & os.O_EXCL and hardware.is_full(path):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)
        return real_open(path, flags, *arguments, **options)

    return [
        (os, "open", open_file),
        (os, "replace", _before(partial(pause, "writes a file"), os.replace)),
        (os, "unlink", _before(partial(pause, "deletes a file"), os.unlink)),
        (os, "fsync", lambda descriptor: sleep(hardware.flush_seconds)),
    ]


def _keeper(hardware: Hardware, finalized: list[weakref.ref]) -> Attributes:
    real_parse = argparse.ArgumentParser.parse_args

    def serve_forever(listener: Listener, interval: float) -> None:
        while True:
            listener._handle_request_noblock()

    def record_store(created: pieces.PieceStore) -> None:
        hardware.stores[this_process().pid] = created

    def record(created: object) -> None:
        finalized.append(weakref.ref(created))

    return [
        (argparse.ArgumentParser, "parse_args", lambda parser: real_parse(parser, this_process().argv[1:])),
        (resource, "setrlimit", nothing),
        (Listener, "serve_forever", serve_forever),
        (pieces.PieceStore, "__init__", _recording(pieces.PieceStore.__init__, record_store)),
        *((each, "__init__", _recording(each.__init__, record)) for each in FINALIZED),
    ]


def _rank(hardware: Hardware, group: Callable[[], distributed.Group]) -> Attributes:
    real_fill = SnapshotBuffer.fill

    def fill(buffer: SnapshotBuffer, tensors) -> None:
        buffer.invalidate()
        pause("copies a snapshot")
        sleep(hardware.copy_seconds)
        real_fill(buffer, tensors)

    return [
        (SnapshotBuffer, "fill", fill),
        (atexit, "register", nothing),
        *((dist, name, virtual) for name, virtual in distributed.replacements(group).items()),
    ]


def _objects(cluster: Cluster, hardware: Hardware, group: Callable[[], distributed.Group]) -> Objects:
    real_memfd = syscalls.memfd_create
    real_timeouts = timeouts.default_timeouts

    def memfd_create(name: str) -> int:
        with open(real_memfd(name), "rb") as file:
            return cluster.sockets.duplicate(file.fileno())

    def acquire_lock(directory: Path) -> int | None:
        keepers = cluster.kernel.living("keeper", host=this_process().host)
        return 0 if keepers[0] is this_process() else None

    def replica() -> collectives.ReplicaGroup:
        process = this_process()
        process.replica = getattr(process, "replica", None) or collectives.new_group()
        return process.replica

    return [
        (real_memfd, memfd_create),
        (capacity.available_memory, lambda: 0 if this_process().host in hardware.without_memory else PLENTY),
        (capacity.free_bytes, lambda path: 0 if hardware.is_full(path) else PLENTY),
        (address.make_private_directory, nothing),
        (address.check_private_directory, nothing),
        (server.acquire_lock, acquire_lock),
        (server._boot_id, lambda: this_process().host),
        (real_timeouts, lambda environ=None: real_timeouts(environ or os.environ)),
        (collectives.replica, replica),
        (torch_internals.default_store, lambda: distributed.Store(group())),
        (torch_internals.default_timeout, lambda: distributed.TIMEOUT),
        (rng.random_states, lambda: {"draws": this_process().draws}),
        (rng.load_random_states, lambda states: setattr(this_process(), "draws", states["draws"])),
        (sigterm.watch, lambda: True),  # a virtual main thread handles signals also while it is in a collective
        (import_hooks.after_import, nothing),
        (observer.audit_event, lambda name: Publisher()),
    ]


@contextlib.contextmanager
def state_edges(cluster: Cluster, hardware: Hardware, group: Callable[[], distributed.Group]) -> Iterator[MonkeyPatch]:
    """`group` returns the process group of the calling rank."""
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    memory = _MemoryDescriptors()
    cluster.sockets.duplicate = memory.duplicate
    finalized: list[weakref.ref] = []
    attributes = [*_storage(hardware), *_keeper(hardware, finalized), *_rank(hardware, group)]
    libc = SimpleNamespace(signal=lambda number, _: stdlib.set_signal_handler(number, signal.SIG_DFL))
    with replacing(attributes, _objects(cluster, hardware, group)) as patch:
        patch.setattr(sigterm, "ctypes", SimpleNamespace(CDLL=lambda name: libc))
        patch.setattr(hand_over, "random", SimpleNamespace(Random=lambda: cluster.rng))
        patch.setattr(concurrent.futures.thread, "_threads_queues", {})  # Python joins these threads when it exits
        patch.delitem(sys.modules, "torchft", raising=False)  # another test may have imported it
        try:
            yield patch
        finally:
            for each in filter(None, (reference() for reference in finalized)):
                each.__class__ = _Spent
            memory.close()
