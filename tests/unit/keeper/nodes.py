"""Simulated nodes with real keepers, whose operations a test can delay or refuse."""

from __future__ import annotations

import json
import os
import threading
import zlib

from slurm_ft.keeper import held_copies, network, sending
from slurm_ft.keeper.copies import Replicator
from slurm_ft.keeper.endpoint import KeeperEndpoint
from slurm_ft.keeper.memory_format import (
    COPIES,
    FORMAT,
    HEADER,
    MAGIC,
    PAGE,
    RECORD,
    SNAPSHOT_NUMBER,
    WORD,
    Parts,
    SnapshotFile,
)
from slurm_ft.keeper.neighbors import KeeperRegistry
from slurm_ft.keeper.protocol import TRAINING, VERSION, KeeperRefused
from slurm_ft.keeper.server import handle_request
from slurm_ft.keeper.store import MemoryStore
from slurm_ft.run_folder.paths import RunPaths

KEY = bytes(32)
NAME = "0-0.snapshot.0"
PARTS = Parts.of(b"[]", PAGE, 1)
BANK = 3 * PAGE
SECONDS = 60.0


class Host:
    """A simulated node with a keeper and one rank."""

    def __init__(self, run: RunPaths, name: str, key: bytes = KEY) -> None:
        self.name = name
        self.store = MemoryStore(1 << 24)
        self.registry = KeeperRegistry(run)
        self.endpoint = KeeperEndpoint(self.store, self.registry, name, "127.0.0.1", "", key)
        self.copies = Replicator(self.store, self.registry, self.endpoint)
        self.endpoint.listen()

    def allocate(self, name: str = NAME, size: int = BANK, training: str = "a training") -> None:
        memory = self.store.allocate(PARTS.data + size)
        os.pwrite(memory, HEADER.pack(MAGIC, FORMAT, COPIES, *PARTS), 0)
        os.pwrite(memory, b"[]", PARTS.layout_at)
        self.store.put(name, {TRAINING: training}, [memory], os.getpid())

    def write_snapshot(self, step: int, fill: int, name: str = NAME, **label: object) -> None:
        """Writes a snapshot in a rank's order: invalidation, tensors, record, number."""
        if name not in self.store.names():
            self.allocate(name)
        file = SnapshotFile(self.store.entries()[name].descriptors[0])
        record = json.dumps({"step": step, **label}).encode()
        os.pwrite(file.descriptor, WORD.pack(0), PARTS.records)
        os.pwrite(file.descriptor, bytes([fill]) * (file.size - PARTS.data), PARTS.data)
        os.pwrite(file.descriptor, RECORD.pack(0, len(record), zlib.crc32(record), 0) + record, PARTS.records)
        os.pwrite(file.descriptor, WORD.pack(SNAPSHOT_NUMBER), PARTS.records)

    def copy(self, name: str = NAME, reserve: bool = False) -> str | None:
        return self.copies.copy(name, SECONDS, reserve)

    def take(self, step: int, fill: int, name: str = NAME, **label: object) -> str | None:
        """Writes a snapshot and waits for its copy. Returns why that has failed."""
        self.write_snapshot(step, fill, name, **label)
        return self.copy(name)

    def drop(self, name: str = NAME) -> None:
        handle_request(self.store, {"v": VERSION, "op": "drop", "name": name}, [], os.getpid(), self.copies)

    def contents(self) -> dict[int, int]:
        """Maps the training step of each complete copy to the byte that fills its tensors."""
        found = {}
        for name, entry in self.store.entries().items():
            if name.startswith(held_copies.PREFIX) and (stamp := held_copies._stamp_of(entry)):
                file = SnapshotFile(entry.descriptors[0])
                (found[file.record(stamp)["step"]],) = set(os.pread(file.descriptor, file.size, PARTS.data))
        return found

    def die(self) -> None:
        self.store.stopped.set()
        self.endpoint.listener.close()

    def close(self) -> None:
        """Frees the memory, as the exit of a keeper does. Reference cycles would keep it until a garbage collection."""
        if not self.store.stopped.is_set():
            self.die()
        self.store._entries.clear()


class Gate:
    """Holds up one operation of a keeper, until it is opened."""

    def __init__(self, host: Host, operation: str = "hold") -> None:
        self.reached = threading.Event()
        self.opened = threading.Event()
        self.passed = threading.Event()
        self._serve = host.endpoint.listener.operations[operation]
        host.endpoint.listener.operations[operation] = self._wait

    def _wait(self, connection: sending.Connection, request: network.Message) -> None:
        self.reached.set()
        assert self.opened.wait(SECONDS)
        try:
            self._serve(connection, request)
        finally:
            self.passed.set()


def refuse(connection: sending.Connection, request: network.Message) -> None:
    raise KeeperRefused("out of order")
