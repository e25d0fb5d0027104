"""Writes and reads the files of a just-in-time checkpoint.

The tensors are laid out consecutively and cut into shares, one file each. Every survivor has all of them. It claims
shares by creating their temporary files, so the work spreads over whoever is alive, without a collective. Each file
starts with a line that holds its checksum.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import torch
import torch.distributed as dist

from slurm_ft.train.recovery.memory.snapshots import checksum, verify_checksum
from slurm_ft.train.runtime import collectives
from slurm_ft.train.runtime.pickles import open_private
from slurm_ft.train.state.codec import dtype_of
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.finite import all_finite
from slurm_ft.train.state.tensor_bytes import as_bytes
from slurm_ft.train.state.tensor_layout import Entry, MemoryLayout
from slurm_ft.util import private
from slurm_ft.util.storage import retry

SHARE_BYTES = 64 << 20
BLOCK_BYTES = 1 << 20
TAKEOVER_AFTER = 5.0
"""Seconds without progress after which a survivor writes the shares that others have claimed."""
RECORD = "record"
"""The file with the layout and all state other than large tensors."""


def count(layout: MemoryLayout) -> int:
    return -(-layout.size // SHARE_BYTES)


def _size(layout: MemoryLayout, share: int) -> int:
    return min(SHARE_BYTES, layout.size - share * SHARE_BYTES)


def _pieces(layout: MemoryLayout, share: int) -> Iterator[tuple[Entry, slice, slice]]:
    """Yields each tensor that overlaps a share, and the overlap as a byte range of the tensor and of the share."""
    base = share * SHARE_BYTES
    for entry in layout.entries:
        start = max(base, entry.offset)
        end = min(base + SHARE_BYTES, entry.offset + entry.size)
        if start < end:
            yield entry, slice(start - entry.offset, end - entry.offset), slice(start - base, end - base)


def copy_share(layout: MemoryLayout, tensors: Mapping[str, torch.Tensor], share: int) -> memoryview:
    """Copies a share to host memory. Raises InvalidState if its weights or optimizer state contain NaN."""
    buffer = torch.zeros(_size(layout, share), dtype=torch.uint8, device="cpu")
    for entry, source, target in _pieces(layout, share):
        values = buffer[target].copy_(as_bytes(tensors[entry.name])[source]).view(dtype_of(entry.dtype))
        if entry.name.startswith(("model.", "optimizer.")) and not all_finite(values, allow_inf=True):
            raise InvalidState(f"{entry.name} contains NaN")
    return memoryview(buffer.numpy())


def write_all(folder: Path, names: list[str], content: Callable[[str], memoryview], tick: Callable[[], None]) -> None:
    """Returns once all files exist, whoever wrote them. Calls `tick()` whenever any survivor makes progress."""
    for turn in itertools.count():
        present = set(os.listdir(folder))
        for name in names:
            claim = f"{name}.part{turn}"
            if present.isdisjoint((name, claim)) and _write(folder / claim, folder / name, content, tick):
                present = set(os.listdir(folder))
        if _wait_for_others(folder, set(names), tick):
            return


def _write(claim: Path, path: Path, content: Callable[[str], memoryview], tick: Callable[[], None]) -> bool:
    """Writes one file, unless another survivor has claimed it."""
    try:
        claim.touch(private.FILE_MODE, exist_ok=False)
    except FileExistsError:
        return False
    try:
        if not path.exists():
            data = content(path.name)
            with claim.open("wb") as file:
                file.write(f"{checksum(data)}\n".encode())
                for start in range(0, len(data), BLOCK_BYTES):
                    file.write(data[start : start + BLOCK_BYTES])
                    tick()
            claim.replace(path)
    finally:
        claim.unlink(missing_ok=True)
    return True


def _wait_for_others(folder: Path, names: set[str], tick: Callable[[], None]) -> bool:
    """Returns True once all files exist, or False if the unfinished ones have stopped growing."""
    seen: dict[str, int] = {}
    changed_at = time.monotonic()
    pause = 0.002
    while not names <= (present := set(os.listdir(folder))):
        sizes = {}
        for name in present - names:
            with contextlib.suppress(FileNotFoundError):
                sizes[name] = (folder / name).stat().st_size
        if sizes != seen:
            seen = sizes
            changed_at = time.monotonic()
            tick()
        elif time.monotonic() - changed_at > TAKEOVER_AFTER:
            return False
        time.sleep(pause := min(1.5 * pause, 0.5))
    return True


def read(path: Path) -> bytearray | None:
    """Returns the content of a file, or None if it is missing or corrupt."""

    def attempt() -> bytearray | None:
        with contextlib.suppress(FileNotFoundError), open_private(path) as file:
            header = file.readline(100)
            data = bytearray(os.fstat(file.fileno()).st_size - len(header))
            file.readinto(data)
            return data if verify_checksum(memoryview(data), header.decode("latin-1").strip()) else None
        return None

    return retry(attempt)


def read_all(folder: Path, layout: MemoryLayout, tensors: Mapping[str, torch.Tensor], device: torch.device) -> None:
    """Fills the tensors in all ranks. One rank reads each share and broadcasts it, so storage is read only once.

    Raises InvalidState in all ranks if a share is corrupt. The tensors are then partly overwritten.
    """
    rank = collectives.replica().rank
    ranks = collectives.replica().size
    total = count(layout)
    for first in range(0, total, ranks):
        own = read(folder / str(first + rank)) if first + rank < total else bytearray()
        if not all(collectives.replica().gather(own is not None)):
            raise InvalidState("one of its files is missing or corrupt")
        for reader, share in enumerate(range(first, min(first + ranks, total))):
            if reader == rank:
                buffer = torch.frombuffer(own, dtype=torch.uint8).to(device)
            else:
                buffer = torch.empty(_size(layout, share), dtype=torch.uint8, device=device)
            if ranks > 1:
                dist.broadcast(buffer, reader)
            for entry, target, source in _pieces(layout, share):
                as_bytes(tensors[entry.name])[target].copy_(buffer[source])
