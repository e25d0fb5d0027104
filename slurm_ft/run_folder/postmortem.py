"""Reads the error file and the log of a failed process."""

from __future__ import annotations

import json
from pathlib import Path

from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import debug_log
from slurm_ft.util.files import read_log
from slurm_ft.util.truncation import truncate

STACKS_FOLLOW = "slurm-ft: the training hangs; the stacks of this rank follow"
TAIL_BYTES = 4000
MAX_MESSAGE_LENGTH = 2000
MAX_ERROR_FILE_BYTES = 64 << 20
"""Parsing a larger error file would delay the recovery, so the end of the log stands in for it."""


def read_error(path: Path) -> tuple[str, str]:
    """Returns (message, traceback) from a torchelastic error file, or empty strings if it is missing or invalid.

    Both are truncated and are valid Unicode.
    """
    try:
        if path.stat().st_size > MAX_ERROR_FILE_BYTES:
            return "", ""
        error = json.loads(path.read_text(encoding="utf-8", errors="replace"))["message"]
    except (OSError, ValueError, KeyError, TypeError, RecursionError):
        return "", ""
    if not isinstance(error, dict):
        error = {"message": error or ""}
    message = str(error.get("message", ""))
    short_message = truncate(message, MAX_MESSAGE_LENGTH)
    extra = error.get("extraInfo")
    traceback = str(extra.get("py_callstack", "")) if isinstance(extra, dict) else ""
    if short_message != message:  # the traceback ends with the message, which must not push the frames out
        text = message.partition(": ")[2] or message  # the traceback may qualify the exception's name
        traceback = traceback.replace(text, truncate(text, MAX_MESSAGE_LENGTH))
    return valid_unicode(short_message), valid_unicode(traceback[-TAIL_BYTES:])


def valid_unicode(text: str) -> str:
    """Replaces lone surrogates, which stand for undecodable bytes and cannot be printed."""
    return text.encode(errors="replace").decode()


def tail(path: Path) -> str:
    """Returns up to 20 lines from the end of a log, or '' if it is unreadable."""
    lines = read_log(path, -TAIL_BYTES).rstrip("\r").splitlines(keepends=True)
    # An error that a debug line mentions was handled, and must not pass for the cause of the failure.
    lines = [line for line in lines if not line.startswith(debug_log.PREFIX)][-20:]
    # A progress bar overwrites what precedes a carriage return.
    return "\n".join(line.rstrip("\r\n") for line in lines if not line.endswith("\r"))


def read_rank_failure(paths: RunPaths, replica: int, attempt: int, rank: int) -> tuple[str, str]:
    """Returns a failed rank's exception message and traceback. The end of its log replaces a missing traceback."""
    message, traceback = read_error(paths.error(replica, attempt, rank))
    return message, traceback or tail(paths.rank_log(replica, attempt, rank))
