"""Stops a rank before it loads a pickle that another user could have written.

The file stays as it is. Skipping it would silently lose the work that it holds.
"""

from __future__ import annotations

import io
from pathlib import Path
from typing import NoReturn

from slurm_ft.train.runtime.refusal import refuse
from slurm_ft.util import private


def require_private(path: Path) -> None:
    """Checks a file, or all files of a checkpoint's folder."""
    try:
        private.check(path)
    except private.NotPrivate as error:
        _refuse(error, path)


def open_private(path: Path) -> io.BufferedReader:
    """Opens a file for reading. Unlike with `require_private`, nobody can replace it after the check."""
    try:
        return private.open_checked(path)
    except private.NotPrivate as error:
        _refuse(error, path)


def _refuse(error: private.NotPrivate, path: Path) -> NoReturn:
    refuse(
        f"{error}, and loading a checkpoint can run code",
        f"if you trust it, make it yours, run `chmod -R go-w {path}` and resume; otherwise move it away",
    )
