"""Explains a recovery under SLURM_FT_LOG_LEVEL=debug, in ranks and keepers. Needs only the standard library."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator

from slurm_ft import env

PREFIX = "slurm-ft: debug: "


def debug(text: str) -> None:
    """Writes a line to stderr at debug level. It bypasses `logging`, which in a rank belongs to the user's program."""
    if os.environ.get(env.LOG_LEVEL, "").lower() == "debug":
        with contextlib.suppress(OSError, ValueError):  # the log may be on a full disk, or closed
            print(f"{PREFIX}{text}\n", end="", file=sys.stderr, flush=True)  # one write, among threads


@contextlib.contextmanager
def suppress_logged(consequence: str, *errors: type[Exception]) -> Iterator[None]:
    """Suppresses an error that changes a recovery, and logs it at debug level with its `consequence`."""
    try:
        yield
    except errors as error:
        debug(f"{consequence}: {error!r}")
