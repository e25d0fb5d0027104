"""How a piece of held memory begins: for ranks, which map it (slurm_ft/train/kept/memory.py), and for keepers, which
copy it to each other. Standard library alone.

    0       header: what this is, and where its parts are; written once
    64      the commit word: one aligned store of 8 bytes that makes a new state the valid one
    72      seconds that the last copy to a neighbor took; the keeper writes it
    4096    a ring of records: the small part of a state, each with its number and checksum
            the layout, as JSON
            tensors (in slots, for snapshots)
"""

from __future__ import annotations

import json
import os
import struct
from typing import NamedTuple

PAGE = 4096
MAGIC = b"SFTKEPT1"
FORMAT = 2
TENSORS, COPIES, MORE, ON_DEVICE = 1, 2, 3, 4
HEADER = struct.Struct("<8sII6Q")
COMMIT_AT, COPY_SECONDS_AT = 64, 72
WORD, COPY_SECONDS = struct.Struct("<Q"), struct.Struct("<d")
RECORD = struct.Struct("<QQII")
"""Number, bytes, checksum of what follows, a filler."""
SLOTS = 2
"""Snapshots in one memory: the one that is valid, and the one that is written."""


def round_up(value: int, to: int) -> int:
    """The next multiple."""
    return -(-value // to) * to


class Parts(NamedTuple):
    """Where the parts of a memory begin, in bytes."""

    records: int
    capacity: int
    ring: int
    layout_at: int
    layout_bytes: int
    data: int

    @classmethod
    def of(cls, layout: bytes, capacity: int, ring: int) -> Parts:
        layout_at, room = PAGE + round_up(capacity, PAGE) * ring, round_up(capacity, PAGE) if ring else capacity
        return cls(PAGE, room, ring, layout_at, len(layout), layout_at + round_up(len(layout), PAGE))

    def record_at(self, number: int) -> int:
        return self.records + (number % self.ring) * self.capacity


class SnapshotInfo(NamedTuple):
    """A snapshot in a memory. Two with the same `step` and `checksum` are the same."""

    number: int
    step: int
    checksum: int


class SnapshotFile:
    """A memory with snapshots, read and written through its descriptor. It is never mapped: memory that somebody else
    can shrink would end whoever has it mapped."""

    def __init__(self, descriptor: int) -> None:
        """Raises ValueError for memory that holds no snapshots of this format."""
        about = os.fstat(descriptor)
        self.descriptor, self.size, self.inode = descriptor, about.st_size, about.st_ino
        head = os.pread(descriptor, HEADER.size, 0)
        if len(head) < HEADER.size:
            raise ValueError("the memory is too small")
        magic, form, kind, *rest = HEADER.unpack(head)
        self.parts = Parts(*rest)
        self.slot_bytes = (self.size - self.parts.data) // SLOTS
        if (magic, form, kind, self.parts.ring) != (MAGIC, FORMAT, COPIES, SLOTS) or self.slot_bytes <= 0:
            raise ValueError("the memory holds no snapshots of this version of slurm-ft")
        if self.parts.layout_at + self.parts.layout_bytes > self.parts.data or self.parts.capacity < RECORD.size:
            raise ValueError("the header is damaged")

    @property
    def word(self) -> int:
        return int(WORD.unpack(os.pread(self.descriptor, WORD.size, COMMIT_AT))[0])

    def slot_at(self, number: int) -> int:
        return self.parts.data + (number % SLOTS) * self.slot_bytes

    def holds(self, number: int) -> bool:
        """Is this snapshot there, and was not begun to be written over?"""
        found = os.pread(self.descriptor, WORD.size, self.parts.record_at(number))
        return number > 0 and WORD.unpack(found)[0] == number

    def record(self, number: int) -> bytes:
        """What stands behind the number of this snapshot's record, the head of it too; b"" when it is not there."""
        at = self.parts.record_at(number)
        found, size, _, _ = RECORD.unpack(os.pread(self.descriptor, RECORD.size, at))
        if number < 1 or found != number or RECORD.size + size > self.parts.capacity:
            return b""
        data = os.pread(self.descriptor, RECORD.size + size - WORD.size, at + WORD.size)
        return data if self.holds(number) else b""

    def snapshots(self) -> list[SnapshotInfo]:
        """The whole snapshots, newest first. Their tensors are not checked."""
        found = []
        for number in (self.word, self.word - 1):
            if record := self.record(number):
                _, checksum, _ = struct.unpack_from("<QII", record)
                try:
                    step = int(json.loads(record[RECORD.size - WORD.size :])["step"])
                except (ValueError, KeyError, TypeError):
                    continue
                found.append(SnapshotInfo(number, step, checksum))
        return found

    def tell_away(self, seconds: float) -> None:
        """Have the rank know how long a copy of a snapshot takes."""
        os.pwrite(self.descriptor, COPY_SECONDS.pack(seconds), COPY_SECONDS_AT)
