"""Small private journals with one JSON object per line, whose writer may be killed at any time."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from slurm_ft.util import private
from slurm_ft.util.coherence import open_for_writing


def encode_lines(lines: Iterable[Mapping[str, Any]]) -> bytes:
    return "".join(f"{json.dumps(line)}\n" for line in lines).encode()


def append_line(path: Path, /, **fields: Any) -> None:
    """Appends a line with a single write, so processes of one node can share the file. Creates missing folders."""
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
    try:
        descriptor = open_for_writing(path, flags, private.FILE_MODE)
    except FileNotFoundError:
        private.make_folder(path.parent)
        descriptor = open_for_writing(path, flags, private.FILE_MODE)
    try:
        os.write(descriptor, encode_lines([fields]))
    finally:
        os.close(descriptor)


def read_lines(path: Path) -> list[dict[str, Any]]:
    """Skips torn lines. A file that another user could have written counts as empty, because readers act on it."""
    lines = []
    with contextlib.suppress(private.NotPrivate), private.open_checked(path) as file:
        for text in file:
            with contextlib.suppress(ValueError, TypeError):
                lines.append(dict(json.loads(text)))
    return lines
