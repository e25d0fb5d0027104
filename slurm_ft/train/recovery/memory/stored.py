"""Snapshots in storage (run_folder/jit_files.py): one file per rank, in the format of the keeper's buffers.

The keepers write them after a failure and when the run stops. The ranks write one themselves when a training ends,
because the next one takes over the keepers' memory. Until the file exists, any keeper that holds a shard serves its
bytes.
"""

from __future__ import annotations

import contextlib
import functools
import os
import zlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from slurm_ft import env
from slurm_ft.keeper.memory_format import RECORD, RING_SIZE, STORED_NUMBER, WORD, Parts, stored_head
from slurm_ft.keeper.network import FAILURES
from slurm_ft.keeper.pieces import Piece
from slurm_ft.run_folder import jit_files
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.train.recovery.candidate import SNAPSHOT, Candidate
from slurm_ft.train.recovery.catalog import Catalog
from slurm_ft.train.recovery.memory.mapping import KeptMemory
from slurm_ft.train.recovery.memory.snapshots import CHECKSUM_BYTES, RunningChecksum, Snapshot
from slurm_ft.train.runtime import collectives, weights
from slurm_ft.train.runtime.pickles import open_private
from slurm_ft.train.state.codec import encode
from slurm_ft.train.state.errors import InvalidState, Misfit
from slurm_ft.train.state.finite import all_finite
from slurm_ft.train.state.shards import local
from slurm_ft.train.state.tensor_bytes import as_bytes
from slurm_ft.train.state.tensor_layout import MemoryLayout, plan
from slurm_ft.train.state.training_state import TrainingState, sharded
from slurm_ft.util.capacity import free_bytes

MAX_REDUNDANT_BYTES = 16 << 30
"""With ZeRO-1 and ZeRO-2, each rank's file has the whole model. Beyond this size they are written only if need be."""
MAX_SHARE_OF_FREE_SPACE = 0.25
"""The rest is left to the script, which has yet to save its result."""


class StoredSnapshots:
    """Names the snapshots of one training in one rank, and reads and writes their files."""

    def __init__(self, catalog: Catalog, sources: TrainingState, digest: str) -> None:
        self._catalog = catalog
        self._training = catalog.training
        self._sources = sources
        self._digest = digest
        self._rank = collectives.replica().rank  # the script may destroy its process group before `write`
        self._tensor_count = 0
        self._size = 0

    @functools.cached_property
    def _has_sharded_weights(self) -> bool:
        parameters = (parameter for module in self._sources.modules for parameter in module.parameters())
        return any(weights.is_shard(each) or hasattr(each, "ds_tensor") for each in parameters)

    def manifest(self, step: int, tensors: Mapping[str, torch.Tensor]) -> Manifest:
        ranks = len(self._training.hosts)
        if len(tensors) != self._tensor_count:
            self._tensor_count = len(tensors)
            self._size = ranks * sum(local(tensor).nbytes for tensor in tensors.values())
        is_redundant = ranks > 1 and not self._has_sharded_weights and self._size > MAX_REDUNDANT_BYTES
        name = f"step-{step}-shards-{self._training.token}"
        return self._catalog.describe(name, step, 0, size=self._size, is_redundant=is_redundant)

    def label(self, manifest: Manifest) -> dict[str, Any]:
        """Returns the fields of a snapshot's record by which keepers and later jobs know it."""
        return {
            "path": str(self._training.folder / manifest.name),
            "manifest": manifest._asdict() | {"places": list(manifest.places)},
            "rank": self._rank,
            "digest": self._digest,
        }

    # Reading

    def _piece(self, candidate: Candidate) -> str:
        return Manifest(candidate.name, candidate.step, 0, 0).of_rank(self._rank)

    def _file(self, candidate: Candidate) -> Path | None:
        piece = self._piece(candidate)
        return next((place / piece for place in self._training.places if (place / piece).exists()), None)

    def candidates(self, offered: Sequence[Candidate]) -> list[Candidate]:
        """Returns those of the catalog's snapshots of which this rank can get its file."""
        return [each for each in offered if each.source == SNAPSHOT and (self._file(each) or self._holders(each))]

    def _holders(self, candidate: Candidate) -> list[str]:
        """Leaves out this node. The rank has claimed what that keeper has, and may have found it corrupt."""
        locations = self._catalog.locate(candidate)
        holders = locations.holders.get(self._piece(candidate), []) if locations else []
        return [host for host in holders if host != os.environ.get(env.HOST)]

    def _map(self, candidate: Candidate) -> KeptMemory:
        keepers = self._catalog.keepers
        for host in () if self._file(candidate) else self._holders(candidate):
            assert keepers is not None
            request = keepers.reading(host, str(self._training.folder), [self._piece(candidate)])
            with contextlib.suppress(*FAILURES), request as (_, (chunks,)):
                piece = Piece.of(chunks)
                return KeptMemory.of_file(piece.descriptor)
        path = self._file(candidate)
        if path is None:
            raise InvalidState("one of its files is missing")
        with open_private(path) as file:
            return KeptMemory.of_file(file.fileno())

    def read(self, candidate: Candidate) -> Snapshot:
        """Raises InvalidState if this rank's file is unusable."""
        snapshot = Snapshot(self._map(candidate), STORED_NUMBER)
        if snapshot.record.get("digest") != self._digest:
            raise Misfit("it belongs to another model or optimizer")
        snapshot.check()
        for name, tensor in snapshot.tensors().items():
            if name.startswith(("model.", "optimizer.")) and not all_finite(tensor, allow_inf=True):
                raise InvalidState(f"{name} contains NaN")
        return snapshot

    # Writing

    def write(self, manifest: Manifest, tensors: Mapping[str, torch.Tensor], record: dict[str, Any]) -> bool:
        """Writes this rank's file to the first place with room to spare. Returns whether there was one."""
        piece = manifest.of_rank(self._rank)
        if manifest.is_redundant:
            return False
        for place in manifest.paths:
            is_begun = (place / manifest.name).exists()  # the other ranks' files have taken some of the space
            if is_begun or manifest.size <= MAX_SHARE_OF_FREE_SPACE * free_bytes(place):
                with contextlib.suppress(OSError):
                    jit_files.write_manifest(place, manifest)
                    _write_file(place, piece, tensors, record)
                    jit_files.finish_if_stored(manifest)
                    return True
                jit_files.delete(place / manifest.name)
        return False


def _write_file(place: Path, piece: str, tensors: Mapping[str, torch.Tensor], record: dict[str, Any]) -> None:
    shards = {name: local(tensor) for name, tensor in tensors.items()}
    layout = plan(shards, sharded(tensors))
    text = layout.to_bytes()
    parts = Parts.of(text, RECORD.size + len(encode(record)) + CHECKSUM_BYTES, RING_SIZE)
    checksum = RunningChecksum()
    with jit_files.writing(place, piece) as file:
        file.seek(parts.data)
        for chunk in _bank(layout, shards):
            checksum.update(chunk)
            file.write(chunk)
        data = encode(record | {"checksum": checksum.result()})
        header = RECORD.pack(STORED_NUMBER, len(data), zlib.crc32(data), 0)
        file.seek(0, os.SEEK_SET)
        file.write(stored_head(parts, text, header[WORD.size :] + data))


def _bank(layout: MemoryLayout, tensors: Mapping[str, torch.Tensor]) -> Iterator[memoryview]:
    """Yields the bytes of a bank, with one tensor in host memory at a time."""
    offset = 0
    for entry in layout.entries:
        yield memoryview(bytes(entry.offset - offset))
        # `numpy` would keep FSDP from ever resizing the storage of a tensor that is already in host memory.
        yield memoryview(as_bytes(tensors[entry.name]).to("cpu", copy=True).numpy())
        offset = entry.offset + entry.size
    yield memoryview(bytes(layout.bank_bytes - offset))
