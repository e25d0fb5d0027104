"""Keeps a program's files from being destroyed, without copying them. Ranks import this module."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import stat
from pathlib import Path

from slurm_ft.util import private, secrets

SET_ASIDE = "set-aside"
HIDDEN_SET_ASIDE = ".set-aside"
"""For a program that may take whatever is newest in its folder for a checkpoint."""


def link(file: Path, target: Path) -> bool:
    """Returns whether `target` is a hard link to `file` now. Raises FileNotFoundError if the file is gone."""
    try:
        private.make_folder(target.parent)
        with contextlib.suppress(FileExistsError):  # by another node, or by an agent that was killed
            os.link(os.path.realpath(file), target)
        return os.path.samefile(file, target)
    except OSError as error:
        if error.errno == errno.ENOENT:
            raise
        return False


def empty_if_linked(path: str) -> None:
    """Replaces a hard-linked file with an empty file. The other links keep the data.

    Call it only when the program is about to truncate `path`. A file that the program cannot write stays as it is.
    """
    with contextlib.suppress(FileNotFoundError):
        status = os.stat(path)
        is_linked = stat.S_ISREG(status.st_mode) and status.st_nlink > 1
        if is_linked and os.access(path, os.W_OK):
            target = Path(os.path.realpath(path))
            target.unlink()
            target.touch(stat.S_IMODE(status.st_mode))


def set_aside(path: Path, folder: str = SET_ASIDE) -> Path:
    """Moves a file or directory to `folder` beside it, out of the program's sight. Returns its new path."""
    target = path.parent / folder / f"{path.name}.{secrets.token_hex(3)}"
    target.parent.mkdir(exist_ok=True)
    return path.rename(target)


def set_torn_aside(path: Path, folder: str = SET_ASIDE) -> Path | None:
    """Like `set_aside`, for a checkpoint that this run has begun and not completed. Returns None if it has deleted it.

    If the same one is torn again, the disk may be full, and both copies would take the room that the next try needs.
    """
    target = path.parent / folder / f"{path.name}.incomplete"
    if not os.path.lexists(target):
        target.parent.mkdir(exist_ok=True)
        return path.rename(target)
    for copy in (target, path):
        if stat.S_ISDIR(copy.lstat().st_mode):
            shutil.rmtree(copy)
        else:
            copy.unlink()
    return None


def abandoned_folder(path: Path, rollback: str) -> Path:
    return path.parent / f"abandoned-{rollback}"


def abandon(path: Path, rollback: str) -> bool:
    """Moves a checkpoint aside for the named rollback. Returns False if it is gone, or another process was first."""
    target = abandoned_folder(path, rollback) / path.name
    if not os.path.lexists(path) or os.path.lexists(target):
        return False
    target.parent.mkdir(exist_ok=True)
    with contextlib.suppress(FileNotFoundError):
        path.rename(target)
        return True
    return False
