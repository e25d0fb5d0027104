"""A rank's warnings, which go to its log and to the run's status. Needs only the standard library."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable

MPI_WARNING = "mpi"
"""The key of the warning of runtime/guards/mpi.py, which the views repeat after a failure."""

_warnings: dict[str, str] = {}
"""This process's warnings by key, including those from before a fork."""
_forward: Callable[[str, str], None] | None = None


def forward_warnings(callback: Callable[[str, str], None]) -> None:
    """Calls `callback(key, text)` for each past and future warning that the run's status should show."""
    global _forward
    _forward = callback
    for key, text in list(_warnings.items()):
        callback(key, text)


def log_warning(text: str) -> None:
    # Not `warnings` or `logging`: training scripts silence those, or turn warnings into errors.
    with contextlib.suppress(OSError, ValueError):
        print(f"slurm-ft: warning: {text}", file=sys.stderr, flush=True)


def warn(key: str, text: str) -> None:
    """Writes a warning to the log and to the run's status, once per key."""
    if key not in _warnings:
        _warnings[key] = text
        log_warning(text)
        if _forward is not None:
            _forward(key, text)
