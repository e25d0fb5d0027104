"""Reads the error file and the log of a failed process."""

from __future__ import annotations

import json
import re
from pathlib import Path

from slurm_ft.core.known_errors import ROCR_ECC_ERROR
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import debug_log
from slurm_ft.util.files import read_log
from slurm_ft.util.truncation import truncate

STACKS_FOLLOW = "slurm-ft: the training hangs; the stacks of this rank follow"
TAIL_BYTES = 4000
MAX_MESSAGE_LENGTH = 2000
MAX_ERROR_FILE_BYTES = 64 << 20
"""Parsing a larger error file would delay the recovery, so the end of the log stands in for it."""
ABORT_BYTES = 1 << 20
"""How much output may follow the cause of an abort. Python prints up to 100 frames for each of up to 100 threads."""
GPU_ABORT = re.compile(
    r"(?P<cause> by GPU node-.*\n)"
    r"(?:.*\n){0,100}?"  # some builds of ROCr print a memory map
    r"Fatal Python error: .*\n"
    r"(?:\n(?P<stack>.*hread 0x.*\n(?:  .*\n){0,12})(?:  .*\n)*)+"  # the last thread is the main one
    r"(?:\nCurrent thread's C stack trace .*\n(?:  .*\n)*)?"  # since Python 3.14
    r"(?:\nExtension modules: .*\n)?"
)
"""The output of a Python process that ROCr has aborted. `stack` has the innermost frames of the main thread."""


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
    """Returns up to 20 lines from the end of a log, or '' if it is unreadable. Shortens an abort by ROCr to fit."""
    text = GPU_ABORT.sub(r"\g<cause>\g<stack>", read_log(path, -ABORT_BYTES))
    lines = text[-TAIL_BYTES:].rstrip("\r").splitlines(keepends=True)
    # An error that a debug line mentions was handled, and must not pass for the cause of the failure.
    lines = [line for line in lines if not line.startswith(debug_log.PREFIX)][-20:]
    # A progress bar overwrites what precedes a carriage return.
    return "\n".join(line.rstrip("\r\n") for line in lines if not line.endswith("\r"))


def ecc_error(path: Path, has_raised: bool = False) -> str | None:
    """Returns ROCr's line about an ECC error in a log, or None. A wrapper or a parent may have printed much after it.

    If the program `has_raised` an exception, the line counts only if a child has aborted. It may quote an older log.
    """
    text = read_log(path, -ABORT_BYTES)
    found = re.search(ROCR_ECC_ERROR, text)
    if found is None:
        return None
    has_aborted = "Fatal Python error" in text[found.end() :]
    if has_raised and not has_aborted:
        return None
    return truncate(found[0], MAX_MESSAGE_LENGTH)


def read_rank_failure(paths: RunPaths, replica: int, attempt: int, rank: int) -> tuple[str, str]:
    """Returns a failed rank's error message and traceback. The end of its log replaces a missing traceback."""
    message, traceback = read_error(paths.error(replica, attempt, rank))
    log = paths.rank_log(replica, attempt, rank)
    if ecc_line := ecc_error(log, has_raised=bool(message)):
        message = ecc_line
    if not traceback:
        traceback = tail(log)
    return message, traceback
