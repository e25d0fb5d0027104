"""Tunes the garbage collector in slurm-ft's own processes. Needs only the standard library."""

from __future__ import annotations

import atexit
import gc

YOUNG_OBJECTS = 50_000
"""New objects after which the collector runs. With Python's default of 700, it runs 100 times during our imports."""


def collect_rarely() -> None:
    """Avoids the collections during imports and at exit, which find almost nothing. Call it before the imports.

    Objects in reference cycles are then not finalized at exit. So this is only for processes that close their files
    explicitly. One that runs the user's code may call it only if it skips that finalization anyway.
    """
    gc.set_threshold(YOUNG_OBJECTS)
    atexit.register(gc.freeze)


def collect_at_exit() -> None:
    """Restores the finalization that `collect_rarely` skips."""
    atexit.unregister(gc.freeze)
