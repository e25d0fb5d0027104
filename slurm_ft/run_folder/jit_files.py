"""The files of a just-in-time checkpoint. Ranks and keepers write them, and the keepers hold the same bytes in memory.

A checkpoint consists of *pieces*, which are named by their path in a training's folder:

    step-S.G-TOKEN-E-DIGEST/record, 0, 1, ...   a replicated state: its layout, and its tensors cut into shares
    exchange-TOKEN-E/rank-R                     and the small state of each rank
    step-S-shards-TOKEN/shard-R                 a sharded state: each rank's snapshot (keeper/memory_format.py)

A piece is written atomically and durably, so a checkpoint is complete exactly when all its pieces exist. Its manifest
says which those are. A writer that sees all pieces repeats it as `complete.json`, which is all that format 1 has. So an
earlier release sets such a checkpoint aside, instead of deleting it as torn.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import shutil
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from slurm_ft.util import durable, lookup, private, secrets
from slurm_ft.util.coherence import read_shared, refreshed
from slurm_ft.util.storage import retry

FORMAT = 2
MANIFEST = "manifest.json"
COMPLETE = "complete.json"
RECORD = "record"
TRAINING_NOTES = "training.json"
"""The file in a training's folder that describes it (train/single_replica/journal.py)."""
FOLDER_PATTERNS = ("step-*", "exchange-*")
PIECE_PATTERN = re.compile(r"(step|exchange)-[\w.-]{1,80}/[\w-]{1,20}")
SPARE_FOLDER = "_slurm-ft"
"""The folder in a script's output directory that takes checkpoints if the run folder cannot. transformers does not
upload names with a leading underscore."""


class Manifest(NamedTuple):
    """Describes a checkpoint.

    Attributes:
        name: Its folder.
        shares: The number of shares of a replicated state, or 0 for a sharded one.
        exchange: The folder with the ranks' small state, or "" if the other pieces have it.
        size: The bytes of its tensors in all ranks. For a sharded state this is an estimate.
        is_transient: Whether a training that resumes from it may soon overwrite its memory.
        training: The folder of its training.
        places: The folders to which it may be written, in order of preference.
    """

    name: str
    step: int
    stage: int
    ranks: int
    shares: int = 0
    exchange: str = ""
    size: int = 0
    replica: int = 0
    attempt: int = 0
    training: str = ""
    places: tuple[str, ...] = ()
    format: int = FORMAT
    is_transient: bool = True

    @staticmethod
    def from_json(value: Mapping[str, Any]) -> Manifest:
        """Raises TypeError if a field is missing."""
        manifest = Manifest(**{name: value[name] for name in Manifest._fields if name in value})
        return manifest._replace(places=tuple(manifest.places))

    @property
    def is_sharded(self) -> bool:
        return self.format == FORMAT and not self.exchange

    @property
    def recency(self) -> tuple[int, bool, int, int, int, str]:
        """Sorts checkpoints from the oldest to the newest, without ties, so that all processes keep the same one.

        At one step, a replicated state is the more exact. At one stage, so is that of the later exchange.
        """
        number = self.exchange.rpartition("-")[2]
        exchange = int(number) if number.isdigit() else 0
        return self.step, not self.is_sharded, self.stage, self.attempt, exchange, self.name

    @property
    def paths(self) -> list[Path]:
        return [Path(place) for place in self.places]

    @property
    def folders(self) -> list[str]:
        return [self.name, self.exchange] if self.exchange else [self.name]

    @property
    def record(self) -> str:
        return f"{self.name}/{RECORD}"

    def share(self, number: int) -> str:
        return f"{self.name}/{number}"

    def of_rank(self, rank: int) -> str:
        """Returns the piece that belongs to one rank."""
        return f"{self.name}/shard-{rank}" if self.is_sharded else f"{self.exchange}/rank-{rank}"

    def common_pieces(self) -> list[str]:
        """Returns the pieces that any rank of a replicated state can provide."""
        return [self.record, *map(self.share, range(self.shares))] if self.exchange else []

    def pieces(self) -> list[str]:
        own = map(self.of_rank, range(self.ranks)) if self.format == FORMAT else ()
        return [*self.common_pieces(), *own]


@contextlib.contextmanager
def writing(place: Path, piece: str) -> Iterator[io.BufferedWriter]:
    """Opens a piece, which appears once it is on disk. Several processes may write the same piece at once."""
    path = place / piece
    partial = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    private.make_folder(path.parent)
    try:
        with open(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, private.FILE_MODE), "wb") as file:
            yield file
        durable.flush(partial)
        partial.replace(path)
    finally:
        with contextlib.suppress(OSError):
            partial.unlink()
    durable.flush(path.parent)


def write_manifest(place: Path, manifest: Manifest) -> None:
    """Precedes the pieces, because no writer may know which of them is the last."""
    if lookup.exists(place / manifest.name / MANIFEST):
        return
    for folder in manifest.folders:
        private.make_folder(place / folder)
    private.write(place / manifest.name / MANIFEST, json.dumps(manifest._asdict()), sync=True)
    durable.flush(place)


def read_manifests(places: Iterable[Path]) -> dict[str, Manifest]:
    """Returns the checkpoints that have been begun in any of the places, by name."""
    manifests = {}
    for place in map(refreshed, places):
        for file in (*lookup.glob(place, f"step-*/{COMPLETE}"), *lookup.glob(place, f"step-*/{MANIFEST}")):
            # Other errors propagate, because training would start over.
            with contextlib.suppress(FileNotFoundError, ValueError, TypeError):
                fields = json.loads(retry(read_shared, file))
                manifests[file.parent.name] = Manifest.from_json({**fields, "name": file.parent.name})
    return manifests


def stored_pieces(places: Iterable[Path], manifest: Manifest) -> dict[str, Path]:
    """Returns the place of each of the checkpoint's pieces that is in storage."""
    found: dict[str, Path] = {}
    for place in places:
        for folder in manifest.folders:
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                found = {f"{folder}/{name}": place for name in retry(os.listdir, refreshed(place / folder))} | found
    return found


def is_stored(places: Iterable[Path], manifest: Manifest) -> bool:
    return stored_pieces(places, manifest).keys() >= set(manifest.pieces())


def folders_in(place: Path) -> list[Path]:
    return [folder for pattern in FOLDER_PATTERNS for folder in lookup.glob(place, pattern)]


def withdraw(folder: Path) -> None:
    """Makes a checkpoint's folder invisible at once, however slow its deletion is."""
    for name in (MANIFEST, COMPLETE):
        with contextlib.suppress(OSError):
            (folder / name).unlink()


def delete(folder: Path) -> None:
    withdraw(folder)
    shutil.rmtree(folder, ignore_errors=True)


def finish_if_stored(manifest: Manifest) -> None:
    with contextlib.suppress(OSError):
        if is_stored(manifest.paths, manifest):
            finish(manifest)


def finish(newest: Manifest) -> None:
    """Marks a checkpoint as complete in storage, and deletes older ones."""
    for folder in (place / newest.name for place in newest.paths):
        if lookup.exists(folder / MANIFEST):
            private.write(folder / COMPLETE, json.dumps(newest._asdict()))
    manifests = [newest, *read_manifests(newest.paths).values()]
    needed = {name for manifest in manifests if manifest.recency >= newest.recency for name in manifest.folders}
    for name in sorted({name for manifest in manifests for name in manifest.folders} - needed):
        for place in newest.paths:
            delete(place / name)
