"""Cuts a replicated state into shares, and fills the tensors of restarted ranks from the nearest copy of each.

The tensors are laid out consecutively, and each share is a range of those bytes.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

import torch
import torch.distributed as dist

from slurm_ft import env
from slurm_ft.keeper.network import FAILURES
from slurm_ft.keeper.remote import RemoteKeepers
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.guards.pickles import open_private
from slurm_ft.train.single_replica.catalog import PieceLocations
from slurm_ft.train.single_replica.state.checksums import verify_checksum
from slurm_ft.train.state.codec import dtype_of
from slurm_ft.train.state.errors import InvalidState, StateUnavailable
from slurm_ft.train.state.finite import all_finite
from slurm_ft.train.state.tensor_bytes import as_bytes
from slurm_ft.train.state.tensor_layout import Entry, MemoryLayout
from slurm_ft.util.debug_log import debug, suppress_logged
from slurm_ft.util.storage import retry

SHARE_BYTES = 64 << 20
MAX_CHECKSUM_BYTES = 100


def count(layout: MemoryLayout) -> int:
    return -(-layout.size // SHARE_BYTES)


def _size(layout: MemoryLayout, share: int) -> int:
    return min(SHARE_BYTES, layout.size - share * SHARE_BYTES)


def _overlaps(layout: MemoryLayout, share: int) -> Iterator[tuple[Entry, slice, slice]]:
    """Yields each tensor that overlaps a share, and the overlap as a byte range of the tensor and of the share."""
    base = share * SHARE_BYTES
    for entry in layout.entries:
        start = max(base, entry.offset)
        end = min(base + SHARE_BYTES, entry.offset + entry.size)
        if start < end:
            yield entry, slice(start - entry.offset, end - entry.offset), slice(start - base, end - base)


class Cutter:
    """Copies shares to host memory. They all use one buffer, whose pages then need no faults."""

    def __init__(self, layout: MemoryLayout, tensors: Mapping[str, torch.Tensor]) -> None:
        self._layout = layout
        self._tensors = tensors
        self._buffer = torch.empty(min(SHARE_BYTES, layout.size), dtype=torch.uint8, device="cpu")

    def copy(self, share: int) -> memoryview:
        """Raises InvalidState if the share's weights or optimizer state contain NaN."""
        buffer = self._buffer[: _size(self._layout, share)].zero_()
        for entry, source, target in _overlaps(self._layout, share):
            values = buffer[target].copy_(as_bytes(self._tensors[entry.name])[source]).view(dtype_of(entry.dtype))
            if entry.name.startswith(("model.", "optimizer.")) and not all_finite(values, allow_inf=True):
                raise InvalidState(f"{entry.name} contains NaN")
        return memoryview(buffer.numpy())


class PieceReader:
    """Reads the pieces of a checkpoint from this node's keeper, from another one, or else from storage."""

    def __init__(self, locations: PieceLocations, keepers: RemoteKeepers | None) -> None:
        self.manifest = locations.manifest
        self._locations = locations
        self._keepers = keepers
        self._has_found_damage = False

    def read(self, piece: str) -> memoryview | None:
        """Returns None if the piece is missing or corrupt everywhere."""
        is_damaged = False
        for copy in self._copies(piece):
            if (data := _verified(copy)) is not None:
                return data
            debug(f"dropped a copy of {piece}: it is corrupt")
            is_damaged = True
        self._has_found_damage |= is_damaged
        return None

    def failure(self) -> InvalidState:
        """Returns why `read` has failed in some rank. All ranks must call it."""
        if collectives.replica().any(self._has_found_damage):
            return InvalidState("one of its files is corrupt")
        return StateUnavailable("one of its files is missing")

    def _copies(self, piece: str) -> Iterator[bytearray]:
        holders = self._locations.holders.get(piece, [])
        for host in dict.fromkeys([os.environ.get(env.HOST, ""), *holders]) if holders else ():
            assert self._keepers is not None
            with suppress_logged(f"{piece} is not read from {host}", *FAILURES):
                yield self._keepers.read(host, self.manifest.training, piece)
        for place in self._locations.places:
            with contextlib.suppress(FileNotFoundError):
                yield retry(_read_file, place / piece)

    def fill(self, layout: MemoryLayout, tensors: Mapping[str, torch.Tensor], device: torch.device) -> None:
        """Fills the tensors in all ranks. One rank reads each share and broadcasts it, so each is read only once.

        Raises InvalidState in all ranks if a share is corrupt. The tensors are then partly overwritten.
        """
        group = collectives.replica()
        total = count(layout)
        for first in range(0, total, group.size):
            is_reading = first + group.rank < total
            own = self.read(self.manifest.share(first + group.rank)) if is_reading else None
            if group.any(is_reading and own is None):
                raise self.failure()
            for reader, share in enumerate(range(first, min(first + group.size, total))):
                if reader == group.rank:
                    buffer = torch.frombuffer(own, dtype=torch.uint8).to(device)
                else:
                    buffer = torch.empty(_size(layout, share), dtype=torch.uint8, device=device)
                if group.size > 1:
                    dist.broadcast(buffer, reader)
                for entry, target, source in _overlaps(layout, share):
                    as_bytes(tensors[entry.name])[target].copy_(buffer[source])


def _read_file(path: Path) -> bytearray:
    with open_private(path) as file:
        data = bytearray(os.fstat(file.fileno()).st_size)
        file.readinto(data)
        return data


def _verified(piece: bytearray) -> memoryview | None:
    """Returns what follows the line with the checksum, if that matches."""
    start = piece.find(b"\n", 0, MAX_CHECKSUM_BYTES) + 1
    data = memoryview(piece)[start:]
    return data if verify_checksum(data, piece[:start].decode("latin-1").strip()) else None
