"""Reads the error file and the log of a failed process."""

from __future__ import annotations

import json
import os
from pathlib import Path

from slurm_ft.paths import RunPaths

TAIL_BYTES = 4000


def read_error(path: Path) -> tuple[str, str]:
    """Returns (message, traceback) from a torchelastic error file, or empty strings if it is missing or invalid."""
    try:
        message = json.loads(path.read_text(encoding="utf-8"))["message"]
    except (OSError, ValueError, KeyError, TypeError):
        return "", ""
    if not isinstance(message, dict):
        return str(message or ""), ""
    extra = message.get("extraInfo") or {}
    return str(message.get("message", "")), str(extra.get("py_callstack", ""))[-TAIL_BYTES:]


def tail(path: Path) -> str:
    """Returns up to 20 lines from the end of a log, or '' if it is unreadable."""
    try:
        with open(path, "rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - TAIL_BYTES))
            return "\n".join(file.read().decode("utf-8", errors="replace").splitlines()[-20:])
    except OSError:
        return ""


def read_rank_failure(paths: RunPaths, replica: int, attempt: int, rank: int) -> tuple[str, str]:
    """Returns a failed rank's exception message and traceback. The end of its log replaces a missing traceback."""
    message, traceback = read_error(paths.error(replica, attempt, rank))
    return message, traceback or tail(paths.rank_log(replica, attempt, rank))
