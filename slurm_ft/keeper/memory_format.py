"""The binary layout of a state buffer. Ranks map it (train/single_replica/memory), and keepers copy it to each other.

offset  content
0       header: the kind of buffer and the offsets of its sections; written once
64      commit word: the number of the valid state, updated by one aligned 8-byte store
4096    ring of records, each with a state's number, checksum and non-tensor values
        tensor layout, as JSON
        tensor data

A snapshot buffer holds one snapshot, which is valid while its record has its number. A stored snapshot
(run_folder/jit_files.py) has the same bytes, so later releases must read them.
"""

from __future__ import annotations

import json
import os
import struct
from typing import Any, NamedTuple

PAGE = 4096
MAGIC = b"SFTKEPT1"
FORMAT = 2
TENSORS = 1
COPIES = 2
MORE = 3
ON_DEVICE = 4
"""Kinds of buffer: live tensors, snapshots, live tensors that were added later, and the layout of GPU memory."""
HEADER = struct.Struct("<8sII6Q")
COMMIT_AT = 64
WORD = struct.Struct("<Q")
RECORD = struct.Struct("<QQII")
"""A record's header: state number, payload size, payload checksum, padding."""
SNAPSHOT_NUMBER = 2
"""The number of every snapshot's record."""
DIVERGED = "nan"
"""The field of a record that marks a snapshot with NaN, which is neither restored nor stored."""


def round_up(value: int, to: int) -> int:
    """Rounds `value` up to a multiple of `to`."""
    return -(-value // to) * to


class Parts(NamedTuple):
    """The byte offsets and sizes of a buffer's sections. The ring has `ring` records of `capacity` bytes each."""

    records: int
    capacity: int
    ring: int
    layout_at: int
    layout_bytes: int
    data: int

    @classmethod
    def of(cls, layout: bytes, capacity: int, ring: int) -> Parts:
        layout_at = PAGE + round_up(capacity, PAGE) * ring
        record_bytes = round_up(capacity, PAGE) if ring else capacity
        return cls(PAGE, record_bytes, ring, layout_at, len(layout), layout_at + round_up(len(layout), PAGE))

    def record_at(self, number: int) -> int:
        return self.records + (number % self.ring) * self.capacity


def stored_head(parts: Parts, layout: bytes, record: bytes) -> bytes:
    """Returns what precedes the tensors in a stored snapshot. `record` lacks its leading number field."""
    head = bytearray(parts.data)
    HEADER.pack_into(head, 0, MAGIC, FORMAT, COPIES, *parts)
    WORD.pack_into(head, COMMIT_AT, SNAPSHOT_NUMBER)
    numbered = WORD.pack(SNAPSHOT_NUMBER) + record
    for at, data in ((parts.record_at(SNAPSHOT_NUMBER), numbered), (parts.layout_at, layout)):
        head[at : at + len(data)] = data
    return bytes(head)


class SnapshotFile:
    """A snapshot buffer, accessed with pread.

    The keeper never maps it, because another process could truncate it and cause a SIGBUS.
    """

    def __init__(self, descriptor: int) -> None:
        """Raises ValueError if `descriptor` is not a snapshot buffer in the current format."""
        info = os.fstat(descriptor)
        self.descriptor = descriptor
        self.size = info.st_size
        self.inode = info.st_ino
        header = os.pread(descriptor, HEADER.size, 0)
        if len(header) < HEADER.size:
            raise ValueError("the buffer is smaller than its header")
        magic, version, kind, *rest = HEADER.unpack(header)
        parts = self.parts = Parts(*rest)
        if (magic, version, kind, parts.ring) != (MAGIC, FORMAT, COPIES, 1):
            raise ValueError("the buffer holds no snapshot of this version of slurm-ft")
        ends = parts.records + parts.capacity, parts.layout_at + parts.layout_bytes
        if max(ends) > parts.data or parts.data >= self.size or parts.capacity < RECORD.size:
            raise ValueError("the header is damaged")

    @property
    def stamp(self) -> bytes:
        """The header of the record, or empty bytes if there is no snapshot.

        A rank invalidates the record before it writes anything else, and the record has the tensors' checksum. So
        whatever is read between two equal stamps belongs to one snapshot.
        """
        header = os.pread(self.descriptor, RECORD.size, self.parts.records)
        number, size, _, _ = RECORD.unpack(header)
        return header if number == SNAPSHOT_NUMBER and RECORD.size + size <= self.parts.capacity else b""

    def payload(self, stamp: bytes) -> bytes:
        """Returns the record that follows `stamp`."""
        return os.pread(self.descriptor, RECORD.unpack(stamp)[1], self.parts.records + RECORD.size)

    def record(self, stamp: bytes) -> dict[str, Any]:
        """Raises ValueError unless the buffer holds the snapshot with this stamp."""
        payload = self.payload(stamp) if stamp else b""
        if not stamp or self.stamp != stamp:
            raise ValueError("the buffer holds no snapshot")
        return dict(json.loads(payload))
