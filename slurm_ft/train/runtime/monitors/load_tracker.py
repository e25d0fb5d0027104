"""Tracks torch.load() calls, from which the controller learns whether a restarted program resumed."""

from __future__ import annotations

import contextlib
import os
from typing import Any


class LoadTracker:
    """Also sees torch.distributed.checkpoint, which calls torch.load() internally.

    checkpoint_guard.py adds loads in other formats, if they are of the run's own checkpoints.
    """

    def __init__(self) -> None:
        self.loaded = False
        self.newest_mtime: float | None = None

    def record(self, file: Any) -> None:
        """Records that torch.load() has read this path or file object."""
        self.loaded = True
        with contextlib.suppress(OSError, TypeError, ValueError):  # a buffer in memory, for example
            path = file if isinstance(file, os.PathLike) else getattr(file, "name", file)
            newest_before = 0.0 if self.newest_mtime is None else self.newest_mtime
            self.newest_mtime = max(os.stat(path).st_mtime, newest_before)
