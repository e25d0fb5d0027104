"""A training's snapshots outside the rank's own slots: in other keepers, and in storage (run_folder/jit_files.py).

Each rank's snapshot is one piece, with the same bytes everywhere. The keepers write the pieces to storage after a
failure, when the run stops, and before the next training. A rank writes its own only if it has no memory for it.

The final state of a training stays in the keepers until the command ends, unless the framework has just saved more than
2 GiB. The next training waits until that state is in storage, and replaces it with its own final state.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from slurm_ft import env
from slurm_ft.keeper.memory_format import RECORD, SNAPSHOT_NUMBER, WORD, Parts, stored_head
from slurm_ft.keeper.network import FAILURES
from slurm_ft.keeper.pieces import Piece
from slurm_ft.keeper.remote import RemoteKeepers
from slurm_ft.run_folder import jit_files
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.recovery.candidate import JIT, NEIGHBOR, SETTLED, SNAPSHOT, Candidate
from slurm_ft.train.runtime.guards.pickles import open_private
from slurm_ft.train.single_replica.catalog import Catalog
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.train.single_replica.memory.contents import Listed
from slurm_ft.train.single_replica.memory.mapping import KeptMemory
from slurm_ft.train.single_replica.memory.snapshots import CHECKSUM_BYTES, Snapshot, merged
from slurm_ft.train.single_replica.state.checksums import RunningChecksum
from slurm_ft.train.state.codec import encode
from slurm_ft.train.state.errors import InvalidState, Misfit, StateUnavailable
from slurm_ft.train.state.finite import all_finite
from slurm_ft.train.state.tensor_bytes import as_bytes
from slurm_ft.train.state.tensor_layout import MemoryLayout
from slurm_ft.util import lookup
from slurm_ft.util.capacity import free_bytes
from slurm_ft.util.coherence import refreshed
from slurm_ft.util.debug_log import debug, suppress_logged

MAX_SHARE_OF_FREE_SPACE = 0.25
"""The rest is left to the script, which has yet to save its result."""


class StoredSnapshots:
    """Names the snapshots of one kept state in one rank, finds and reads their pieces, and writes their files.

    A state without a journal, as with torchft, has no place in storage. Its copies are found through the registry.
    """

    def __init__(self, training: JournaledTraining | None, environ: Mapping[str, str], name: str, digest: str) -> None:
        self._training = training
        self._digest = digest
        self._host = environ.get(env.HOST, "")
        self._rank = int(environ.get("RANK", "0"))
        self._ranks = int(environ.get("WORLD_SIZE", "1"))
        self._replica = int(environ.get(env.REPLICA, "0"))
        self._attempt = int(environ.get(env.ATTEMPT, "1"))
        self._keepers = RemoteKeepers(RunPaths(environ[env.RUN])) if environ.get(env.RUN) else None
        self.key = str(training.folder) if training else f"replica-{self._replica}-{name}"
        """Names the state to the keepers."""
        self._token = training.token if training else str(self._attempt)
        self._holders: dict[str, list[str]] = {}  # by the name of a snapshot
        self._last = 0, 0  # a step, and how often it has been named before

    def new_manifest(self, step: int, size: int) -> Manifest:
        """Describes a snapshot that all ranks take. `size` is that of this rank's part."""
        repeats = self._last[1] + 1 if self._last[0] == step else 0  # the state may have changed without a step
        self._last = step, repeats
        name = f"step-{step}-shards-{self._token}" + (f".{repeats}" if repeats else "")
        if self._training is not None:
            return Catalog(self._training).describe(name, step, 0, size=size * self._ranks)
        fields: dict[str, Any] = {"replica": self._replica, "attempt": self._attempt, "training": self.key}
        return Manifest(name, step, 0, self._ranks, size=size * self._ranks, **fields)

    def label(self, manifest: Manifest) -> dict[str, Any]:
        """Returns the fields of a snapshot's record by which keepers and later jobs know it."""
        return {
            "step": manifest.step,
            "mark": SETTLED,
            "path": os.path.join(self.key, manifest.name),
            "manifest": manifest._asdict() | {"places": list(manifest.places)},
            "rank": self._rank,
            "digest": self._digest,
        }

    # Reading

    def candidates(
        self, offered: Sequence[Candidate], own: Sequence[Candidate], slots: Sequence[str]
    ) -> list[Candidate]:
        """Returns the snapshots, besides its `own`, of which this rank can get its piece.

        `offered` are the catalog's, and `slots` the names of the rank's entries.
        """
        if self._training is None:
            return [each for each in self._registered_copies(slots, bool(own)) if each not in own]
        wanted = [each for each in offered if each not in own]
        for candidate in wanted:
            if self._file(candidate):  # a neighbor's memory is faster, but not worth a survey of all keepers
                self._holders[candidate.name] = self._registered_holders(slots)
                continue
            locations = Catalog(self._training).locate(candidate)
            self._holders[candidate.name] = locations.holders.get(self._piece(candidate.name), []) if locations else []
        return [each for each in wanted if self._holders[each.name] or self._file(each)]

    def _registered_holders(self, slots: Sequence[str]) -> list[str]:
        keepers = self._keepers
        return sorted({keepers.registry.locate_copy(name)[1] for name in slots} - {""}) if keepers else []

    def _registered_copies(self, slots: Sequence[str], has_own: bool) -> list[Candidate]:
        keepers = self._keepers
        if keepers is None:
            return []
        places = [keepers.registry.locate_copy(name) for name in slots]
        hosts = {holder for origin, holder in places if holder and not (origin == self._host and has_own)}
        holdings = keepers.survey(hosts, self.key, only=hosts)
        found = []
        for manifest in holdings.manifests.get(self.key, {}).values():
            if holders := holdings.holders[self.key].get(self._piece(manifest.name)):
                self._holders[manifest.name] = holders
                found.append(Candidate(SNAPSHOT, manifest.step, path=os.path.join(self.key, manifest.name)))
        return found

    def _piece(self, name: str) -> str:
        return Manifest(name, 0, 0, 0).of_rank(self._rank)

    def _file(self, candidate: Candidate) -> Path | None:
        paths = (place / self._piece(candidate.name) for place in self._training.places) if self._training else ()
        return next((path for path in paths if lookup.exists(refreshed(path))), None)

    def _copies(self, candidate: Candidate) -> Iterator[tuple[KeptMemory, str]]:
        for host in self._holders.get(candidate.name, ()):
            assert self._keepers is not None
            try:
                with self._keepers.reading(host, self.key, [self._piece(candidate.name)]) as (_, (chunks,)):
                    piece = Piece.of(chunks)
                memory = KeptMemory.of_file(piece.descriptor)
            except (*FAILURES, InvalidState) as error:
                debug(f"dropped the copy of {candidate.name} on {host}: {error!r}")
                continue
            yield memory, NEIGHBOR
        if path := self._file(candidate):
            with open_private(path) as file:
                memory = KeptMemory.of_file(file.fileno())
            yield memory, JIT

    def read(self, candidate: Candidate) -> tuple[Snapshot, str]:
        """Returns this rank's piece and its source. Raises InvalidState if no copy of it is usable."""
        error: InvalidState = StateUnavailable("one of its files is missing")
        for memory, source in self._copies(candidate):
            try:
                return self._verified(memory), source
            except InvalidState as failure:
                debug(f"dropped a copy of {candidate.name}: {failure}")
                error = failure
        raise error

    def _verified(self, memory: KeptMemory) -> Snapshot:
        snapshot = Snapshot(memory)
        if snapshot.record.get("digest") != self._digest:
            raise Misfit("it belongs to another model or optimizer")
        snapshot.check()
        for name, tensor in snapshot.tensors().items():
            if name.startswith(("model.", "optimizer.")) and not all_finite(tensor, allow_inf=True):
                raise InvalidState(f"{name} contains NaN")
        return snapshot

    # Writing

    def write(self, manifest: Manifest, listed: Listed, record: dict[str, Any]) -> bool:
        """Writes this rank's file to the first place with room to spare. Returns whether that has succeeded.

        A failed write deletes the snapshot's folder in that place, with the files of the other ranks.
        """
        piece = manifest.of_rank(self._rank)
        for place in manifest.paths:
            is_begun = lookup.exists(place / manifest.name)  # the other ranks' files have taken some of the space
            if is_begun or manifest.size <= MAX_SHARE_OF_FREE_SPACE * free_bytes(place):
                with suppress_logged(f"{piece} is not written to {place}", OSError):
                    jit_files.write_manifest(place, manifest)
                    _write_file(place, piece, listed, encode(record | listed.fields()))
                    jit_files.finish_if_stored(manifest)
                    return True
                jit_files.delete(place / manifest.name)
        return False


def _write_file(place: Path, piece: str, listed: Listed, record: bytes) -> None:
    text = listed.layout.to_bytes()
    parts = Parts.of(text, RECORD.size + len(record) + CHECKSUM_BYTES, ring=1)
    checksum = RunningChecksum()
    with jit_files.writing(place, piece) as file:
        file.seek(parts.data)
        for chunk in _tensor_bytes(listed.layout, listed.cut()):
            checksum.update(chunk)
            file.write(chunk)
        data = merged(record, encode({"checksum": checksum.result()}))
        header = RECORD.pack(SNAPSHOT_NUMBER, len(data), zlib.crc32(data), 0)
        file.seek(0, os.SEEK_SET)
        file.write(stored_head(parts, text, header[WORD.size :] + data))


def _tensor_bytes(layout: MemoryLayout, tensors: Mapping[str, torch.Tensor]) -> Iterator[memoryview]:
    """Yields the bytes of the layout, with one tensor in host memory at a time."""
    offset = 0
    for entry in layout.entries:
        yield memoryview(bytes(entry.offset - offset))
        # `numpy` would keep FSDP from ever resizing the storage of a tensor that is already in host memory.
        yield memoryview(as_bytes(tensors[entry.name]).to("cpu", copy=True).numpy())
        offset = entry.offset + entry.size
    yield memoryview(bytes(layout.bank_bytes - offset))
