"""The keeper's storage: named file descriptors of memory, each owned by a process whose exit can be detected."""

from __future__ import annotations

import contextlib
import os
import re
import stat
import threading
import time
from collections import Counter
from dataclasses import dataclass
from typing import Any

from slurm_ft.keeper.protocol import MAX_ENTRIES, TRAINING, EntryNotFound, KeeperRefused, Packet, close_all
from slurm_ft.util.capacity import available_memory
from slurm_ft.util.syscalls import ProcessHandle, memfd_create, seal_size

ALLOCATION_CHUNK_BYTES = 256 << 20
RANK_ENTRY = re.compile(r"(?P<replica>\d+)-\d+(\..*)?")
"""The name of a rank's own entry, as opposed to a copy from another node."""


class Owner:
    """The process that owns an entry, tracked by a handle because PIDs can be reused."""

    def __init__(self, pid: int) -> None:
        """Raises KeeperRefused for a process in an invisible PID namespace, whose exit could not be detected."""
        self.pid = pid
        self._handle: ProcessHandle | None = None
        if pid <= 0:
            raise KeeperRefused("the caller is in a PID namespace (a container) that the keeper cannot see into")
        with contextlib.suppress(OSError):
            self._handle = ProcessHandle(pid)

    def has_exited(self, wait: float = 0.0) -> bool:
        """Returns whether the process exits within `wait` seconds. A zombie counts, since its memory is unmapped."""
        return self._handle is None or self._handle.wait(wait)

    def __del__(self) -> None:
        if self._handle is not None:
            self._handle.close()


@dataclass
class HeldDescriptors:
    """The descriptors stored under one name. They are closed when the last reference to this object is dropped."""

    meta: dict[str, Any]
    descriptors: list[int]
    owner: Owner
    bytes: int

    def __del__(self) -> None:
        close_all(self.descriptors)


def size_of(descriptor: int) -> int:
    """Returns the size in bytes of the memory behind `descriptor`. Raises KeeperRefused for a socket or the like."""
    info = os.fstat(descriptor)
    # A memfd is a regular file, a dma-buf has no type, and memory of an NVIDIA GPU is a descriptor of its device.
    kinds = (0, stat.S_IFREG, stat.S_IFCHR)
    if stat.S_IFMT(info.st_mode) not in kinds or os.isatty(descriptor):
        raise KeeperRefused("the descriptor does not refer to memory")
    return info.st_size


def allocate_memfd(size: int, stopped: threading.Event) -> int:
    """Returns a sealed memfd of `size` bytes with all pages allocated. Raises OSError.

    Allocating here charges the pages to the keeper's cgroup. It also makes a lack of memory an error now, instead of a
    signal in a rank later.
    """
    descriptor = memfd_create("slurm-ft-kept")
    try:
        os.ftruncate(descriptor, size)
        for offset in range(0, size, ALLOCATION_CHUNK_BYTES):
            if stopped.is_set():
                raise OSError(0, "the keeper is shutting down")
            os.posix_fallocate(descriptor, offset, min(ALLOCATION_CHUNK_BYTES, size - offset))
        seal_size(descriptor)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


class MemoryStore:
    """A thread-safe store of named entries, limited to `limit` bytes in total."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._entries: dict[str, HeldDescriptors] = {}
        self._allocating = 0  # bytes; allocations take long, so they run outside the lock but count towards the limit
        self._lock = threading.Lock()
        self.stopped = threading.Event()

    def allocate(self, size: int, is_snapshot: bool = False) -> int:
        """Allocates memory and returns its descriptor, which belongs to the caller until it is passed to `put`.

        Snapshots get at most half of the memory that would be free without them.
        """
        with self._lock:
            used = sum(entry.bytes for entry in self._entries.values()) + self._allocating
            if used + size > self._limit:
                raise KeeperRefused(f"cannot allocate {size} bytes: {used} are in use and the limit is {self._limit}")
            # Beyond a cgroup's limit, the allocation would not fail, but have a process killed.
            if size > (available := available_memory() - self._allocating):
                raise KeeperRefused(f"cannot allocate {size} bytes: the node has only {max(0, available)} left")
            held = sum(entry.bytes for entry in self._entries.values() if TRAINING in entry.meta) + self._allocating
            if is_snapshot and held + size > available - size:
                raise KeeperRefused(f"cannot allocate {size} bytes: snapshots would take over half of the free memory")
            self._allocating += size
        try:
            return allocate_memfd(size, self.stopped)
        except OSError as error:
            raise KeeperRefused(f"cannot allocate {size} bytes: {error.strerror}") from None
        finally:
            with self._lock:
                self._allocating -= size

    def put(self, name: str, meta: dict[str, Any], descriptors: list[int], pid: int) -> None:
        """Stores an entry and takes over its descriptors. After KeeperRefused, the caller must close them."""
        size = sum(size_of(descriptor) for descriptor in descriptors)
        with self._lock:
            self._check_owner(name, pid)
            if name not in self._entries and len(self._entries) >= MAX_ENTRIES:
                raise KeeperRefused(f"the keeper already has its maximum of {MAX_ENTRIES} entries")
            owner = Owner(pid)
            used = sum(entry.bytes for key, entry in self._entries.items() if key != name)
            if used + size > self._limit:
                raise KeeperRefused(f"cannot store {size} bytes: {used} are in use and the limit is {self._limit}")
            self._entries[name] = HeldDescriptors(meta, list(descriptors), owner, size)

    def get(self, name: str, pid: int, claim: bool, wait: float) -> tuple[HeldDescriptors, int]:
        """Returns an entry and its previous owner's PID. With `claim`, process `pid` becomes the owner.

        Raises EntryNotFound, or KeeperRefused if the owner of a claimed entry is still alive after `wait` seconds.
        """
        deadline = time.monotonic() + wait
        while True:
            with self._lock:
                entry = self._entries.get(name)
                if entry is None:
                    raise EntryNotFound(f"the keeper has no entry named {name}")
                owner = entry.owner
                if not claim:
                    return entry, owner.pid
                if owner.pid == pid or owner.has_exited():
                    entry.owner = Owner(pid)
                    return entry, owner.pid
            # Wait without the lock, then look again: another process may claim the entry first.
            has_exited = owner.has_exited(deadline - time.monotonic())
            if not has_exited and time.monotonic() >= deadline:
                raise KeeperRefused(f"process {owner.pid} owns {name} and is still running after {wait:g} s")

    def drop(self, name: str, pid: int) -> None:
        with self._lock:
            self._check_owner(name, pid)
            if self._entries.pop(name, None) is None:
                raise EntryNotFound(f"the keeper has no entry named {name}")

    def drop_other_replicas(self, claimed: str) -> None:
        """Frees the memory that a replica has left on a lent node, for the rank that claims the entry `claimed`.

        Live state would otherwise fill the GPU. Snapshots that have a place in storage stay, to be written there.
        """
        if (claimant := RANK_ENTRY.fullmatch(claimed)) is None:
            return
        with self._lock:
            for name, entry in list(self._entries.items()):
                rank = RANK_ENTRY.fullmatch(name)
                is_foreign = rank is not None and rank["replica"] != claimant["replica"]
                may_be_stored = os.path.isabs(str(entry.meta.get(TRAINING, "")))  # the folder of a journal
                if is_foreign and not may_be_stored and entry.owner.has_exited():
                    del self._entries[name]

    def names(self) -> Packet:
        """Returns each entry's size and owner for diagnostics. Metadata is omitted so that it fits in one packet."""
        with self._lock:
            return {
                name: {"bytes": entry.bytes, "owner": entry.owner.pid, "owned": not entry.owner.has_exited()}
                for name, entry in sorted(self._entries.items())
            }

    def entries(self) -> dict[str, HeldDescriptors]:
        with self._lock:
            return dict(self._entries)

    def snapshot_bytes(self) -> Counter[str]:
        """Returns the memory that the snapshots of each training take."""
        sizes: Counter[str] = Counter()
        for entry in self.entries().values():
            if TRAINING in entry.meta:
                sizes[str(entry.meta[TRAINING])] += entry.bytes
        return sizes

    def _check_owner(self, name: str, pid: int) -> None:
        """Raises KeeperRefused if another living process owns the entry. The caller holds the lock."""
        entry = self._entries.get(name)
        if entry is not None and entry.owner.pid != pid and not entry.owner.has_exited():
            raise KeeperRefused(f"process {entry.owner.pid} owns {name} and is still running")
