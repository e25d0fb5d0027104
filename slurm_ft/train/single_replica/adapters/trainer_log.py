"""Serializes Trainer's `log_history` at a cost that does not grow with its length.

The history is packed as it grows, so a resume may lack later edits to entries that are more than CHUNK_ENTRIES old.
"""

from __future__ import annotations

import operator
import zlib
from typing import Any, NamedTuple

from slurm_ft.train.state import codec, tensor_bytes

CHUNK_ENTRIES = 256


class _Chunk(NamedTuple):
    entries: list[Any]
    packed: codec.Constant


class PackedLog:
    """Packs older entries only once. It notices if a script adds or removes some, but not if it edits one."""

    def __init__(self) -> None:
        self._chunks: list[_Chunk] = []  # replaced and never changed, because a writing thread may pack too

    def pack(self, history: list[Any], length: int) -> tuple[bytes, ...]:
        """Returns the first `length` entries."""
        length = min(length, len(history))
        settled = max(0, length // CHUNK_ENTRIES - 1) * CHUNK_ENTRIES  # callbacks add values to recent entries
        chunks = []
        known = iter(self._chunks)
        for start in range(0, settled, CHUNK_ENTRIES):
            chunk = next(known, None)
            ends = history[start], history[start + CHUNK_ENTRIES - 1]
            if chunk is None or any(map(operator.is_not, ends, (chunk.entries[0], chunk.entries[-1]))):
                entries = history[start : start + CHUNK_ENTRIES]
                chunk = _Chunk(entries, codec.Constant(_pack(entries, level=1)))
            chunks.append(chunk)
        self._chunks = chunks
        return *(chunk.packed for chunk in chunks), _pack(history[settled:length], level=0)


def _pack(entries: list[Any], level: int) -> bytes:
    return zlib.compress(tensor_bytes.pack_unpinned(*tensor_bytes.split(entries)), level)


def unpack(saved: tuple[bytes, ...] | list[Any]) -> list[Any]:
    if isinstance(saved, list):  # of an earlier release
        return saved
    return [entry for packed in saved for entry in tensor_bytes.unpack(zlib.decompress(packed))]
