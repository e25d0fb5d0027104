from __future__ import annotations

import contextlib
import sys
from typing import Any

from slurm_ft.storage import protect_output


class _ErrorIgnoringStream:
    """A text stream whose errors of writing are passed over: its file may be on a full disk."""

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
    """For a process that has more to do than to speak: let no print of it fail from now on."""
    protect_output()
    sys.stdout, sys.stderr = _ErrorIgnoringStream(sys.stdout), _ErrorIgnoringStream(sys.stderr)
