"""What a keeper does with its pieces (pieces.py) for other nodes. remote.py is the client.

    list                            Returns the manifests, the names of the pieces, and which replicas have snapshots.
    has     training pieces         Returns whether the keeper has all these pieces.
    read    training pieces         Returns their sizes, followed by their bytes.
    fetch   manifest pieces source  Copies them from the keeper on the node `source`.
    store   manifest pieces place   Writes them to storage. With `detach`, snapshots are copied in memory first.
    forget  training folders        Releases the pieces in these folders.
    release replica training        Releases a replica's pieces and snapshots, and returns their size. With `training`,
                                    only the snapshots of that finished training, whose process may still run.

`fetch` and `store` take long. They send `{"ok": true}` as they make progress, and finally one with `done`.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from slurm_ft.keeper import respawn
from slurm_ft.keeper.held_copies import PREFIX
from slurm_ft.keeper.network import FAILURES, Message, Operation
from slurm_ft.keeper.pieces import Piece, PieceStore, SnapshotPiece
from slurm_ft.keeper.protocol import TRAINING, KeeperRefused
from slurm_ft.keeper.remote import RemoteKeepers
from slurm_ft.keeper.sending import SnapshotOverwritten
from slurm_ft.keeper.store import HeldDescriptors
from slurm_ft.run_folder import jit_files
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.util import durable
from slurm_ft.util.capacity import available_memory
from slurm_ft.wire.peer_stream import Connection

PROGRESS_INTERVAL = 0.5
FLUSH_BYTES = 64 << 20
"""How much is written between two flushes. One flush at the end would look like a stall, and fill the page cache."""
SPARE_MEMORY_FACTOR = 4
"""A copy that is not essential is made only if this many times its size is available."""
OVERWRITTEN = "training has overwritten the snapshot"


class PieceService:
    def __init__(self, store: PieceStore, keepers: RemoteKeepers, on_progress: Callable[[], None]) -> None:
        self._store = store
        self._keepers = keepers
        self._on_progress = on_progress
        self._lock = threading.Lock()
        self._detached_bytes = 0  # of all running writes; changed only under the lock

    @property
    def operations(self) -> dict[str, Operation]:
        return {
            "list": self._list,
            "has": self._has,
            "read": self._read,
            "fetch": self._fetch,
            "store": self._write,
            "forget": self._forget,
            "release": self._release,
        }

    def _list(self, connection: Connection, request: Message) -> None:
        inventory = self._store.inventory()
        manifests = [manifest._asdict() for manifest in inventory.manifests]
        reply = {
            "ok": True,
            "manifests": manifests,
            "pieces": inventory.pieces,
            "with_snapshots": sorted({replica for replica, _, _ in self._snapshot_entries()}),
            "follows_oom_kill": respawn.follows_oom_kill,
        }
        connection.send_message(reply)

    def _has(self, connection: Connection, request: Message) -> None:
        has_all = all(self._store.has(request["training"], name) for name in request["pieces"])
        connection.send_message({"ok": True, "has": has_all})

    def _read(self, connection: Connection, request: Message) -> None:
        pieces = self._store.get(request["training"], request["pieces"])
        connection.send_message({"ok": True, "sizes": [piece.size for piece in pieces]})
        for piece in pieces:
            for chunk in piece.chunks():
                connection.send([chunk])

    def _fetch(self, connection: Connection, request: Message) -> None:
        manifest = Manifest.from_json(request["manifest"])
        names = list(request["pieces"])
        report_progress = _progress_reporter(connection, self._on_progress)
        try:
            with self._keepers.reading(request["source"], manifest.training, names) as (sizes, streams):
                if 2 * sum(sizes) > available_memory():  # ranks are about to start on this node
                    raise KeeperRefused("the node has no memory for a second copy")
                for name, chunks in zip(names, streams, strict=True):
                    self._store.put(manifest, name, Piece.of(chunks))
                    report_progress()
        except FAILURES as error:
            raise KeeperRefused(str(error)) from None
        connection.send_message({"ok": True, "done": True})

    def _write(self, connection: Connection, request: Message) -> None:
        manifest = Manifest.from_json(request["manifest"])
        names = list(request["pieces"])
        pieces = self._store.get(manifest.training, names)
        report_progress = _progress_reporter(connection, self._on_progress)
        try:
            with self._spare_memory(pieces if request["detach"] else []) as may_copy:
                if may_copy:  # training overwrites a snapshot two steps after it has resumed
                    pieces = [_copy(piece, report_progress) for piece in pieces]
                for name, piece in zip(names, pieces, strict=True):
                    _write_piece(Path(request["place"]), name, piece, report_progress)
        except SnapshotOverwritten:
            raise KeeperRefused(OVERWRITTEN) from None
        except OSError as error:
            raise KeeperRefused(error.strerror or str(error)) from None
        connection.send_message({"ok": True, "done": True})

    @contextlib.contextmanager
    def _spare_memory(self, pieces: Sequence[Piece | SnapshotPiece]) -> Iterator[bool]:
        """Yields whether there is plenty of memory to copy the snapshots, besides those of the node's other writes."""
        size = sum(piece.size for piece in pieces if isinstance(piece, SnapshotPiece))
        with self._lock:
            if SPARE_MEMORY_FACTOR * (self._detached_bytes + size) > available_memory():
                size = 0
            self._detached_bytes += size
        try:
            yield size > 0
        finally:
            with self._lock:
                self._detached_bytes -= size

    def _forget(self, connection: Connection, request: Message) -> None:
        self._store.forget(request["training"], request["folders"])
        connection.send_message({"ok": True})

    def _release(self, connection: Connection, request: Message) -> None:
        size = 0
        training = request.get(TRAINING)
        for replica, name, entry in self._snapshot_entries():
            if replica == request["replica"] and training in (None, entry.meta[TRAINING]):
                with contextlib.suppress(KeeperRefused):  # a rank is still using it
                    self._store.snapshots.drop(name, os.getpid() if training is None else entry.owner.pid)
                    size += entry.bytes
        inventory = self._store.inventory()
        for manifest in inventory.manifests:
            if manifest.replica == request["replica"] and not (manifest.is_sharded or training):
                names = [name for name in manifest.pieces() if self._store.has(manifest.training, name)]
                size += sum(piece.size for piece in self._store.get(manifest.training, names))
                self._store.forget(manifest.training, manifest.folders)
        connection.send_message({"ok": True, "bytes": size})

    def _snapshot_entries(self) -> Iterator[tuple[int, str, HeldDescriptors]]:
        """Yields the replica, name and entry of each buffer for snapshots, unless these have no place in storage."""
        for name, entry in self._store.snapshots.entries().items():
            training = str(entry.meta.get(TRAINING, ""))
            if os.path.isabs(training):  # the folder of a journal
                replica = name.removeprefix(PREFIX).partition("-")[0]
                yield int(replica), name, entry


def _copy(piece: Piece | SnapshotPiece, report_progress: Callable[[], None]) -> Piece:
    copy = Piece.of(piece.chunks())
    report_progress()
    return copy


def _write_piece(place: Path, name: str, piece: Piece | SnapshotPiece, report_progress: Callable[[], None]) -> None:
    unflushed = 0
    with jit_files.writing(place, name) as file:
        for chunk in piece.chunks():
            unflushed += file.write(chunk)
            if unflushed > FLUSH_BYTES:
                durable.flush(f"/proc/self/fd/{file.fileno()}")
                unflushed = 0
            report_progress()


def _progress_reporter(connection: Connection, on_progress: Callable[[], None]) -> Callable[[], None]:
    """The reporter raises once the client has gone, which ends the operation."""
    reported_at = time.monotonic()

    def report() -> None:
        nonlocal reported_at
        if time.monotonic() - reported_at > PROGRESS_INTERVAL:
            reported_at = time.monotonic()
            connection.send_message({"ok": True})
            on_progress()

    return report
