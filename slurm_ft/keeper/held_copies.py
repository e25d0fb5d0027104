"""Holds the copies of snapshots that other keepers send (copies.py).

The copy of the entry NAME is the entry `copy.NAME`, which the keeper process owns. It is overwritten only when the
original has been, so the ranks alone decide which snapshot must stay. A restarted rank reads it as a piece
(piece_service.py). A node that lacks the memory takes no copy.
"""

from __future__ import annotations

import contextlib
import os
import select
import threading
from collections.abc import Iterator

from slurm_ft.keeper import network
from slurm_ft.keeper.memory_format import SnapshotFile
from slurm_ft.keeper.network import Message
from slurm_ft.keeper.protocol import META_BYTES, NAME_PATTERN, TRAINING, KeeperRefused
from slurm_ft.keeper.sending import receive_snapshot, send_ready
from slurm_ft.keeper.store import HeldDescriptors, MemoryStore
from slurm_ft.util import secrets
from slurm_ft.wire.peer_stream import Connection

PREFIX = "copy."


class HeldCopies:
    """Serves the requests of other keepers, each in its connection's thread. Dictionaries are keyed by entry name."""

    def __init__(self, store: MemoryStore) -> None:
        self._store = store
        self._attempts: dict[str, int] = {}  # the latest attempt that has sent each copy

        # Changed only under the lock:
        self._lock = threading.Lock()
        self._writers: dict[str, Connection] = {}
        self._write_locks: dict[str, threading.Lock] = {}

    def hold(self, connection: Connection, request: Message) -> None:
        """Receives a snapshot, or with `reserve` only allocates the memory for one."""
        name = _name_of_copy(request)
        size = int(request["bytes"])
        training = str(request[TRAINING])
        if len(training) > META_BYTES:
            raise KeeperRefused(f"the name of the training has more than {META_BYTES} bytes")
        if _has_hung_up(connection):  # a cancelled transfer must not interrupt the one that has replaced it
            return
        if attempt := request.get("attempt"):
            if attempt < self._attempts.get(name, 0):
                connection.send_message({"ok": True, "superseded": True})
                return
            self._attempts[name] = attempt
        with self._exclusive_writer(name, connection):
            entry = self._find_entry(name)
            stamp = _stamp_of(entry)
            # A rank on a spare has yet to replace the snapshot that it was restored from.
            must_stay = bool(request["reserve"] and stamp)
            if entry is None or (entry.bytes != size and not must_stay):
                entry = None  # so that the old buffer is freed first
                entry = self._replace_entry(name, size, training)
            connection.send_message({"ok": True, "memory": entry.meta["memory"], "stamp": stamp.hex()})
            if not request["reserve"]:
                receive_snapshot(connection, entry.descriptors[0], size)
                send_ready(connection)

    def _replace_entry(self, name: str, size: int, training: str) -> HeldDescriptors:
        with contextlib.suppress(KeeperRefused):
            self._store.drop(name, os.getpid())
        descriptor = self._store.allocate(size, is_snapshot=True)
        try:
            self._store.put(name, {TRAINING: training, "memory": secrets.token_hex(8)}, [descriptor], os.getpid())
        except BaseException:
            os.close(descriptor)
            raise
        return self._store.get(name, os.getpid(), claim=False, wait=0.0)[0]

    def drop(self, connection: Connection, request: Message) -> None:
        """Releases a copy."""
        name = _name_of_copy(request)
        with self._exclusive_writer(name, connection):  # the copy may still be being allocated
            self._store.drop(name, os.getpid())
        connection.send_message({"ok": True})

    def _find_entry(self, name: str) -> HeldDescriptors | None:
        with contextlib.suppress(KeeperRefused):
            return self._store.get(name, os.getpid(), claim=False, wait=0.0)[0]
        return None

    @contextlib.contextmanager
    def _exclusive_writer(self, name: str, connection: Connection) -> Iterator[None]:
        """Makes `connection` the only writer of a copy. The newest connection wins, since the replica moved there."""
        with self._lock:
            previous = self._writers.get(name)
            self._writers[name] = connection
            write_lock = self._write_locks.setdefault(name, threading.Lock())
        if previous is not None:
            network.interrupt(previous)
        with write_lock:
            try:
                yield
            finally:
                with self._lock:
                    if self._writers.get(name) is connection:
                        del self._writers[name]


def _has_hung_up(connection: Connection) -> bool:
    poller = select.poll()
    poller.register(connection.stream, select.POLLRDHUP)
    return bool(poller.poll(0))


def _stamp_of(entry: HeldDescriptors | None) -> bytes:
    try:
        return SnapshotFile(entry.descriptors[0]).stamp if entry else b""
    except ValueError:  # nothing has arrived yet
        return b""


def _name_of_copy(request: Message) -> str:
    name = PREFIX + str(request["name"])
    if not NAME_PATTERN.fullmatch(name):
        raise KeeperRefused("invalid entry name")
    return name
