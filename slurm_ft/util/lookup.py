"""Looks for files, and raises OSError if the file system cannot tell. Standard library only: ranks import this.

pathlib takes any error for a missing file: `Path.glob` since Python 3.12, and `Path.exists` and its relatives since
3.14. On a shared file system, a checkpoint would then vanish for as long as its server fails. So code that may look at
one uses these functions instead.
"""

from __future__ import annotations

import errno
import fnmatch
import os
import stat
from collections.abc import Iterator
from pathlib import Path

MISSING = frozenset({errno.ENOENT, errno.ENOTDIR, errno.EBADF, errno.ELOOP})


def exists(path: Path) -> bool:
    return _mode(path) is not None


def is_dir(path: Path) -> bool:
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: Path) -> bool:
    return stat.S_ISREG(_mode(path) or 0)


def is_symlink(path: Path) -> bool:
    return stat.S_ISLNK(_mode(path, follow_symlinks=False) or 0)


def _mode(path: Path, follow_symlinks: bool = True) -> int | None:
    try:
        return os.stat(path, follow_symlinks=follow_symlinks).st_mode
    except ValueError:  # no file can have this name
        return None
    except OSError as error:
        if error.errno in MISSING:
            return None
        raise


def glob(folder: Path, pattern: str) -> Iterator[Path]:
    """Yields what matches a relative pattern, including hidden files. Skips the folders that the user may not read.

    `**` stands for a folder and all below it, without following links.
    """
    if is_dir(folder):
        yield from _matches(folder, pattern)


def _matches(folder: Path, pattern: str) -> Iterator[Path]:
    name, _, rest = pattern.partition("/")
    try:
        paths = _select(folder, name, only_folders=bool(rest))
    except PermissionError:
        return
    for path in paths:
        if name == "**" and path != folder:
            yield from _matches(path, pattern)
        elif rest:
            yield from _matches(path, rest)
        else:
            yield path


def _select(folder: Path, name: str, only_folders: bool) -> list[Path]:
    """Returns the paths that one part of a pattern leads to."""
    has_wildcards = any(character in name for character in "*?[")
    if not has_wildcards:
        is_there = is_dir(folder / name) if only_folders else exists(folder / name)
        return [folder / name] if is_there else []
    try:
        with os.scandir(folder) as listing:
            entries = [entry for entry in listing if fnmatch.fnmatchcase(entry.name, name)]
    except OSError as error:
        if error.errno in MISSING:  # it has just been deleted
            return []
        raise
    if name == "**":
        return [folder, *(folder / entry.name for entry in entries if entry.is_dir(follow_symlinks=False))]
    return [folder / entry.name for entry in entries if not only_folders or _leads_to_folder(entry)]


def _leads_to_folder(entry: os.DirEntry[str]) -> bool:
    """Needs no `stat`, except for a link."""
    if not entry.is_symlink():
        return entry.is_dir()
    try:
        return is_dir(Path(entry))
    except PermissionError:
        return False
