"""Tracks what a program loads, from which the controller learns whether a restarted program resumed."""

from __future__ import annotations

import contextlib
import os
from typing import Any


class LoadTracker:
    """Follows torch.load(), which torch.distributed.checkpoint also calls, and the verdict of checkpoint_guard.py.

    Attributes:
        loaded: True after a load of the run's own checkpoint, and False without any load. None if the program has
            loaded only other files: they may be its data, its initial weights or the copy of a checkpoint.
    """

    def __init__(self) -> None:
        self.loaded: bool | None = False
        self.newest_mtime: float | None = None

    def record_resume(self, file: Any) -> None:
        """Records that the program has read one of the run's checkpoints, in any format."""
        self.loaded = True
        self.record(file)

    def record(self, file: Any) -> None:
        """Records that torch.load() has read this path or file object."""
        if not self.loaded:
            self.loaded = None
        with contextlib.suppress(OSError, TypeError, ValueError):  # a buffer in memory, for example
            path = file if isinstance(file, os.PathLike) else getattr(file, "name", file)
            newest_before = 0.0 if self.newest_mtime is None else self.newest_mtime
            self.newest_mtime = max(os.stat(path).st_mtime, newest_before)
