"""The pieces of just-in-time checkpoints (run_folder/jit_files.py) that a keeper has.

Survivors hand over the pieces of a replicated state, which never change. The snapshots of a sharded state, and their
copies, count as pieces too, for as long as no rank overwrites them.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Collection, Iterator
from typing import NamedTuple

from slurm_ft.keeper.memory_format import DIVERGED, SnapshotFile
from slurm_ft.keeper.protocol import KeeperRefused
from slurm_ft.keeper.sending import CHUNK_BYTES, SnapshotOverwritten
from slurm_ft.keeper.store import HeldDescriptors, MemoryStore, size_of
from slurm_ft.run_folder.jit_files import PIECE_PATTERN, Manifest
from slurm_ft.util.capacity import available_memory
from slurm_ft.util.syscalls import memfd_create

Key = tuple[str, str]
"""A training's folder, and a path in it."""


class Piece:
    """Bytes in memory. The descriptor is closed when the last reference to this object is dropped."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    @classmethod
    def of(cls, chunks: Iterator[bytes]) -> Piece:
        piece = cls(memfd_create("slurm-ft-piece"))
        with open(piece.descriptor, "wb", closefd=False) as file:
            file.writelines(chunks)
        return piece

    @property
    def size(self) -> int:
        return size_of(self.descriptor)

    def chunks(self) -> Iterator[bytes]:
        for offset in range(0, self.size, CHUNK_BYTES):
            yield os.pread(self.descriptor, CHUNK_BYTES, offset)

    def __del__(self) -> None:
        os.close(self.descriptor)


class SnapshotPiece(NamedTuple):
    """The snapshot that a buffer holds while it has this stamp. `entry` keeps the buffer open."""

    entry: HeldDescriptors
    stamp: bytes

    @property
    def size(self) -> int:
        return self.entry.bytes

    def chunks(self) -> Iterator[bytes]:
        """Yields the snapshot's bytes. Raises SnapshotOverwritten if a rank has reused the buffer."""
        file = SnapshotFile(self.entry.descriptors[0])
        for offset in range(0, file.size, CHUNK_BYTES):
            chunk = os.pread(file.descriptor, CHUNK_BYTES, offset)
            if file.stamp != self.stamp:
                raise SnapshotOverwritten
            yield chunk


class Inventory(NamedTuple):
    """The checkpoints of which a keeper has pieces, and those pieces by training."""

    manifests: list[Manifest]
    pieces: dict[str, list[str]]


class PieceStore:
    """A thread-safe store of pieces."""

    def __init__(self, snapshots: MemoryStore) -> None:
        self.snapshots = snapshots
        self._lock = threading.Lock()
        self._manifests: dict[Key, Manifest] = {}
        self._pieces: dict[Key, Piece] = {}
        self._admitted: dict[Key, bool] = {}
        self._forgotten: set[Key] = set()  # snapshots belong to their ranks, so they can only be hidden

    def admit(self, manifest: Manifest, part: str, size: int) -> bool:
        """Returns whether the node has `size` bytes for a part of a checkpoint. May drop older checkpoints for it.

        All ranks get the answer that the first rank got, because they are filling that memory meanwhile.
        """
        key = manifest.training, f"{manifest.name}/{part}"
        with self._lock:
            if key not in self._admitted:
                fits = size <= available_memory()
                if not fits:
                    fits = self._drop_older_to_fit(manifest, size)
                self._admitted[key] = fits
            return self._admitted[key]

    def _drop_older_to_fit(self, manifest: Manifest, size: int) -> bool:
        """Drops the training's earlier checkpoints if the new checkpoint then fits. Returns whether it fits."""
        folders: set[str] = set()
        for other in self._manifests.values():
            if other.training == manifest.training and other.step < manifest.step:
                folders.update(other.folders)
        folders -= set(manifest.folders)
        freed = sum(piece.size for key, piece in self._pieces.items() if _is_in(key, manifest.training, folders))
        if size > available_memory() + freed:
            return False
        self._drop(manifest.training, folders)
        return True

    def put(self, manifest: Manifest, name: str, piece: Piece) -> None:
        if not PIECE_PATTERN.fullmatch(name):
            raise KeeperRefused("invalid name of a piece")
        with self._lock:
            self._manifests[manifest.training, manifest.name] = manifest
            self._pieces.setdefault((manifest.training, name), piece)

    def has(self, training: str, name: str) -> bool:
        return (training, name) in self._pieces

    def get(self, training: str, names: Collection[str]) -> list[Piece | SnapshotPiece]:
        """Returns the named pieces of a training. Raises KeeperRefused if a piece is missing."""
        with self._lock:
            known: dict[Key, Piece | SnapshotPiece] = dict(self._pieces)
        if any((training, name) not in known for name in names):
            known |= {(manifest.training, name): piece for manifest, name, piece in self._snapshot_pieces()}
        try:
            return [known[training, name] for name in names]
        except KeyError as error:
            _, missing = error.args[0]
            raise KeeperRefused(f"the keeper no longer has {missing}") from None

    def inventory(self) -> Inventory:
        with self._lock:
            manifests = dict(self._manifests)
            keys = list(self._pieces)
        for manifest, name, _ in self._snapshot_pieces():
            manifests[manifest.training, manifest.name] = manifest
            keys.append((manifest.training, name))
        pieces: dict[str, list[str]] = {}
        for training, name in keys:
            pieces.setdefault(training, []).append(name)
        return Inventory(list(manifests.values()), pieces)

    def forget(self, training: str, folders: Collection[str]) -> None:
        """Drops the pieces in these folders, and hides the snapshots that belong there."""
        with self._lock:
            self._forgotten |= {(training, folder) for folder in folders}
            self._drop(training, folders)

    def _drop(self, training: str, folders: Collection[str]) -> None:
        self._manifests = {key: each for key, each in self._manifests.items() if not _is_in(key, training, folders)}
        self._pieces = {key: each for key, each in self._pieces.items() if not _is_in(key, training, folders)}
        self._admitted = {key: each for key, each in self._admitted.items() if not _is_in(key, training, folders)}

    def _snapshot_pieces(self) -> Iterator[tuple[Manifest, str, SnapshotPiece]]:
        """Yields the manifest, the name and the piece of each snapshot that is neither forgotten nor diverged."""
        for entry in self.snapshots.entries().values():
            with contextlib.suppress(ValueError, OSError, KeyError, TypeError):  # live state, or an empty buffer
                file = SnapshotFile(entry.descriptors[0])
                stamp = file.stamp
                record = file.record(stamp)
                manifest = Manifest.from_json(record["manifest"])
                is_forgotten = (manifest.training, manifest.name) in self._forgotten
                if not is_forgotten and not record.get(DIVERGED):
                    yield manifest, manifest.of_rank(int(record["rank"])), SnapshotPiece(entry, stamp)


def _is_in(key: Key, training: str, folders: Collection[str]) -> bool:
    """Returns whether a key lies in one of these folders of a training."""
    key_training, path = key
    folder, _, _ = path.partition("/")
    return key_training == training and folder in folders
