"""The entry point of `python -m slurm_ft.train.titan`."""

from __future__ import annotations

import atexit
import os
import sys
from contextlib import suppress
from typing import NoReturn

from slurm_ft.train.titan.cli import main
from slurm_ft.util import garbage


def exit_quickly(code: int) -> NoReturn:
    """Exits like sys.exit(), but skips the interpreter's teardown, which takes a second with torch."""
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(code)


if __name__ == "__main__":
    if "--check" in sys.argv[1:]:
        # A check is mostly imports. It runs the user's config, but exit_quickly finalizes no objects in any case.
        garbage.collect_rarely()
    exit_quickly(main())
