"""Hides `--env` values, which may be secrets, from `ps` and other users of the node."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Sequence
from pathlib import Path

from slurm_ft.util import procfs

OPTION = b"--env"


def secret_spans(argv: Sequence[bytes]) -> list[tuple[int, int]]:
    """Returns the (start, end) offsets of the `--env` values in the NUL-separated command line."""
    spans = []
    offset = 0
    follows_option = False
    for argument in argv:
        if argument == b"--":
            break
        if argument.startswith(OPTION + b"="):
            assignment = argument.removeprefix(OPTION + b"=")
        elif follows_option:
            assignment = argument
        else:
            assignment = b""
        _, _, value = assignment.partition(b"=")
        if value:
            end = offset + len(argument)
            spans.append((end - len(value), end))
        follows_option = argument == OPTION
        offset += len(argument) + 1
    return spans


def hide_secrets() -> None:
    """Overwrites the `--env` values in /proc/self/cmdline. sys.argv is a copy and keeps them."""
    with contextlib.suppress(OSError):
        start, end = procfs.own_argv_addresses()
        line = Path("/proc/self/cmdline").read_bytes()
        if not start or end - start != len(line):
            return
        for first, last in secret_spans(line.split(b"\0")):
            ctypes.memset(start + first, ord("x"), last - first)
