"""Shows the agent whether a write advances, so that the controller can tell a hung mount from slow storage.

Only the writers of drafts.py do so, because a second writer may be started beside one that has stalled.
"""

from __future__ import annotations

import contextlib
import io
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from slurm_ft.train.runtime import progress
from slurm_ft.util import lookup

POLL_INTERVAL = 3.0
CHUNK_BYTES = 16 << 20
FLUSH_GROWTH = 1.5
"""A file is flushed whenever it has grown by this factor: 17 times for 12 GB. Otherwise the page cache could take it
all at once, and the time would pass in one silent fsync."""


@contextlib.contextmanager
def watched() -> Iterator[None]:
    """Surrounds work that waits for nothing but the storage. It cannot be nested."""
    progress.send("storage", busy=True)
    try:
        yield
    finally:
        progress.send("storage", busy=False)


@contextlib.contextmanager
def watched_folder(folder: Path) -> Iterator[None]:
    """Like `watched`, for a library that opens its own files. Each change of a file in `folder` counts as progress."""
    ended = threading.Event()

    def poll() -> None:
        known: list[tuple[int, int]] = []
        while not ended.wait(POLL_INTERVAL):
            with contextlib.suppress(OSError):  # a file was just renamed or deleted
                current = sorted((stat.st_size, stat.st_mtime_ns) for stat in map(os.stat, lookup.glob(folder, "**/*")))
                if current != known:
                    progress.send("storage", busy=True)
                known = current

    thread = threading.Thread(target=poll, name="slurm-ft write progress", daemon=True)
    with watched():
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()


class WatchedFile(io.FileIO):
    """Reports each write as progress. Use it within `watched`, and through a BufferedWriter."""

    _flush_at: float = CHUNK_BYTES

    def write(self, data: Any) -> int:
        if self.tell() >= self._flush_at:
            os.fsync(self.fileno())
            self._flush_at = FLUSH_GROWTH * self.tell()
        progress.send("storage", busy=True)
        return super().write(data[:CHUNK_BYTES])
