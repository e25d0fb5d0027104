"""Writes one snapshot into a buffer of the keeper, and reads one.

A partly written snapshot is never read: its record is invalidated before the copy, and rewritten after it.
"""

from __future__ import annotations

import ctypes
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from slurm_ft.keeper.memory_format import COPIES, DIVERGED, SNAPSHOT_NUMBER
from slurm_ft.train.single_replica.memory.mapping import Allocator, KeptMemory
from slurm_ft.train.single_replica.state.checksums import checksum, verify_checksum
from slurm_ft.train.state import tensor_bytes
from slurm_ft.train.state.codec import encode
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.tensor_layout import MemoryLayout

CHECKSUM_BYTES = 64
"""The room that a checksum and the mark of a diverged state need in a record."""
SAMPLED_TENSORS = 16
SAMPLED_VALUES = 256


class SnapshotBuffer:
    """The memory of one snapshot."""

    def __init__(self, memory: KeptMemory) -> None:
        self.memory = memory
        self._views: list[torch.Tensor] = []
        self._layout = memory.layout

    @classmethod
    def create(cls, allocator: Allocator, layout: MemoryLayout, capacity: int) -> SnapshotBuffer:
        return cls(KeptMemory.create(allocator, COPIES, layout, capacity, ring=1))

    def fits(self, layout: MemoryLayout, record_bytes: int) -> bool:
        if layout is not self._layout and layout == self._layout:
            self._layout = layout  # spares the comparison from now on
        return layout is self._layout and self.memory.fits(record_bytes + CHECKSUM_BYTES)

    def invalidate(self) -> None:
        self.memory.invalidate_record(SNAPSHOT_NUMBER)

    def fill(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Invalidates the buffer's snapshot, and overwrites it with `tensors`.

        Copies from a GPU are only queued, in the current stream.
        """
        entries = self.memory.layout.entries
        self._views = self._views or [self.memory.view(entry) for entry in entries]
        self.invalidate()
        for entry, view in zip(entries, self._views, strict=True):
            source = tensors[entry.name]
            copy(view, source, non_blocking=source.is_cuda)

    def sample(self, names: Sequence[str]) -> bytes:
        """Returns a sample of the named tensors. Call it once the copies of `fill` have arrived."""
        views = {entry.name: view for entry, view in zip(self.memory.layout.entries, self._views, strict=True)}
        return tensor_bytes.sample([views[name] for name in names])

    def commit(self, record: bytes) -> None:
        """Makes the snapshot valid, by writing `record` with the tensors' checksum and any mark of divergence.

        Call it once the copies of `fill` have arrived. `record` is an encoded dictionary.
        """
        fields: dict[str, Any] = {"checksum": checksum(self.memory.tensor_bytes())}
        if _is_nonfinite(self.memory.layout, self._views):
            fields[DIVERGED] = True
        self.memory.write_record(SNAPSHOT_NUMBER, merged(record, encode(fields)))


def merged(first: bytes, second: bytes) -> bytes:
    """Joins two encoded dictionaries, neither of them empty, without decoding them."""
    return first.removesuffix(b"}") + b"," + second.removeprefix(b"{")


def _is_nonfinite(layout: MemoryLayout, views: list[torch.Tensor]) -> bool:
    """Returns whether a sample finds NaN in several tensors.

    A sample suffices, because NaN spreads to all trained tensors. A single tensor may just be uninitialized.
    """
    trained = [
        view
        for entry, view in zip(layout.entries, views, strict=True)
        if entry.name.startswith(("model.", "optimizer.")) and view.is_floating_point() and view.dim() and view.numel()
    ]
    sampled = trained[:: max(1, len(trained) // SAMPLED_TENSORS)]
    starts = (view.as_strided((min(SAMPLED_VALUES, view.numel()),), (1,)) for view in sampled)
    return sum(bool(start.isnan().any()) for start in starts) > 1


def copy(target: torch.Tensor, source: torch.Tensor, non_blocking: bool = False) -> None:
    """Copies a tensor. A copy within host memory releases the GIL."""
    on_host = source.device.type == target.device.type == "cpu"
    is_alike = (source.shape, source.stride(), source.dtype) == (target.shape, target.stride(), target.dtype)
    if on_host and is_alike and source.is_contiguous():
        ctypes.memmove(target.data_ptr(), source.data_ptr(), source.numel() * source.element_size())
    else:
        with torch.no_grad():
            target.copy_(source.detach(), non_blocking=non_blocking)


class Snapshot:
    """A committed snapshot: its record, and its tensors as views of the segment."""

    def __init__(self, memory: KeptMemory) -> None:
        """Raises InvalidState if the record is missing or corrupt. `check` verifies the tensors."""
        self.memory = memory
        self.record: dict[str, Any] = memory.read_record(SNAPSHOT_NUMBER)

    def check(self) -> None:
        """Raises InvalidState if the tensors do not match their checksum."""
        if not verify_checksum(self.memory.tensor_bytes(), str(self.record.get("checksum"))):
            raise InvalidState(f"the tensors of the snapshot of step {self.record.get('step')} are corrupt")

    def tensors(self) -> dict[str, torch.Tensor]:
        return {entry.name: self.memory.view(entry) for entry in self.memory.layout.entries}
