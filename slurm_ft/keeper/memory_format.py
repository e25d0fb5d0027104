"""The binary layout of a state buffer. Ranks map it (train/recovery/memory), and keepers copy it to each other.

offset  content
0       header: the kind of buffer and the offsets of its sections; written once
64      commit word: the number of the valid state, updated by one aligned 8-byte store
72      duration in seconds of the last copy to a neighbor; written by the keeper
4096    ring of records, each with a state's number, checksum and non-tensor values
        tensor layout, as JSON
        tensor data; a snapshot buffer has two banks, which its snapshots use in turn

A stored snapshot (run_folder/jit_files.py) is such a buffer with only its first bank, so later releases must read it.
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
COPY_SECONDS_AT = 72
WORD = struct.Struct("<Q")
COPY_SECONDS = struct.Struct("<d")
RECORD = struct.Struct("<QQII")
"""A record's header: state number, payload size, payload checksum, padding."""
RING_SIZE = 2
"""Snapshots per buffer: the valid one, and the one being written."""
STORED_NUMBER = RING_SIZE
"""The number of the snapshot in a file, which puts it into the first bank."""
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
    WORD.pack_into(head, COMMIT_AT, STORED_NUMBER)
    numbered = WORD.pack(STORED_NUMBER) + record
    for at, data in ((parts.record_at(STORED_NUMBER), numbered), (parts.layout_at, layout)):
        head[at : at + len(data)] = data
    return bytes(head)


class SnapshotInfo(NamedTuple):
    """Identifies a complete snapshot. Snapshots with equal `step` and `checksum` have the same content."""

    number: int
    step: int
    checksum: int


class SnapshotFile:
    """A snapshot buffer, accessed with pread and pwrite.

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
        self.parts = Parts(*rest)
        self.snapshot_bytes = (self.size - self.parts.data) // RING_SIZE
        is_snapshot_buffer = magic == MAGIC and version == FORMAT and kind == COPIES and self.parts.ring == RING_SIZE
        if not is_snapshot_buffer or self.snapshot_bytes <= 0:
            raise ValueError("the buffer holds no snapshots of this version of slurm-ft")
        if self.parts.layout_at + self.parts.layout_bytes > self.parts.data or self.parts.capacity < RECORD.size:
            raise ValueError("the header is damaged")

    @property
    def commit_word(self) -> int:
        return int(WORD.unpack(os.pread(self.descriptor, WORD.size, COMMIT_AT))[0])

    def offset_of(self, number: int) -> int:
        return self.parts.data + (number % RING_SIZE) * self.snapshot_bytes

    def holds(self, number: int) -> bool:
        """Returns whether snapshot `number` exists and the rank has not started to overwrite it."""
        stored = os.pread(self.descriptor, WORD.size, self.parts.record_at(number))
        return number > 0 and WORD.unpack(stored)[0] == number

    def record(self, number: int) -> bytes:
        """Returns the snapshot's record without its leading number field, or empty bytes if it does not exist."""
        at = self.parts.record_at(number)
        stored, size, _, _ = RECORD.unpack(os.pread(self.descriptor, RECORD.size, at))
        if number < 1 or stored != number or RECORD.size + size > self.parts.capacity:
            return b""
        data = os.pread(self.descriptor, RECORD.size + size - WORD.size, at + WORD.size)
        return data if self.holds(number) else b""

    def head_with(self, record: bytes) -> bytes:
        """Returns what precedes the tensors when the snapshot with this record is stored."""
        layout = os.pread(self.descriptor, self.parts.layout_bytes, self.parts.layout_at)
        return stored_head(self.parts, layout, record)

    def _complete(self) -> list[tuple[SnapshotInfo, dict[str, Any]]]:
        found = []
        newest = self.commit_word
        for number in (newest, newest - 1):
            if record := self.record(number):
                _, checksum, _ = struct.unpack_from("<QII", record)
                try:
                    values = json.loads(record[RECORD.size - WORD.size :])
                    found.append((SnapshotInfo(number, int(values["step"]), checksum), values))
                except (ValueError, KeyError, TypeError):
                    continue
        return found

    def snapshots(self) -> list[SnapshotInfo]:
        """Returns the complete snapshots, newest first, without verifying their tensors."""
        return [snapshot for snapshot, _ in self._complete()]

    def records(self) -> list[tuple[int, dict[str, Any]]]:
        """Returns the number and the record of each complete snapshot."""
        return [(snapshot.number, values) for snapshot, values in self._complete()]

    def discard_after(self, number: int) -> None:
        """Makes snapshot `number` the newest, so that the next one goes into the other bank."""
        os.pwrite(self.descriptor, WORD.pack(number), COMMIT_AT)

    def set_copy_seconds(self, seconds: float) -> None:
        """Records how long a copy to a neighbor takes, so that the rank can space out its snapshots."""
        os.pwrite(self.descriptor, COPY_SECONDS.pack(seconds), COPY_SECONDS_AT)
