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
    is_value = False
    for argument in argv:
        if argument == b"--":
            break
        text = (
            argument.removeprefix(OPTION + b"=")
            if argument.startswith(OPTION + b"=")
            else argument
            if is_value
            else b""
        )
        _, equals, value = text.partition(b"=")
        if equals and value:
            spans.append((offset + len(argument) - len(value), offset + len(argument)))
        is_value = argument == OPTION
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
