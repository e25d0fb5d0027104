"""Keeps slurm-ft's long-running processes alive when their output cannot be written."""

from __future__ import annotations

import contextlib
import io
import sys
from typing import Any

from slurm_ft.util.storage import protect_output


class _ErrorIgnoringStream:
    """Wraps a text stream and ignores errors from `write` and `flush`."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        with contextlib.suppress(OSError):
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        with contextlib.suppress(OSError):
            self._stream.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def ignore_stdio_errors() -> None:
    """Ignores write errors on stdout and stderr, such as a full disk, for the rest of this process.

    Also writes whole lines, because processes share logs. With PYTHONUNBUFFERED, `print` writes the newline separately.
    """
    protect_output()
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            with contextlib.suppress(OSError):
                stream.reconfigure(line_buffering=True, write_through=False)
    sys.stdout = _ErrorIgnoringStream(sys.stdout)
    sys.stderr = _ErrorIgnoringStream(sys.stderr)
