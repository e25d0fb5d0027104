"""Atomic file writes and JSON files."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from slurm_ft.errors import RunFolderError
from slurm_ft.util import durable
from slurm_ft.util.coherence import open_for_writing, open_shared, read_shared, refreshed
from slurm_ft.util.storage import is_transient


def write_atomic(path: Path, content: str | bytes, mode: int = 0o644, sync: bool = False) -> None:
    """Writes a temporary file and renames it to `path`, so that readers never see partial content.

    With `sync`, the content and the name are on disk when this returns.
    """
    handle, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(handle, "wb") as file:
            file.write(content.encode() if isinstance(content, str) else content)
            if sync:  # without fsync, a node crash can leave an empty file under the final name
                file.flush()
                os.fsync(file.fileno())
        os.chmod(name, mode)
        os.replace(name, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(name)
        raise
    if sync:
        durable.flush(path.parent)


def overwrite(path: Path, content: str) -> None:
    """Replaces a file's content within its present size, which works on a full disk. Pads it with spaces.

    Unlike `write_atomic`, a reader may see a mix. Raises OSError if the file is missing or too short.
    """
    data = content.encode()
    with contextlib.suppress(FileNotFoundError), open(path, "r+b", opener=open_for_writing) as file:
        size = os.fstat(file.fileno()).st_size
        if len(data) <= size:
            file.write(data.ljust(size))
            file.flush()
            os.fsync(file.fileno())
            return
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))


def write_json(
    path: Path, value: Mapping[str, Any], mode: int = 0o644, indent: int | None = 1, sync: bool = False
) -> None:
    """Writes a JSON file atomically. `indent=None` is less readable, but four times faster."""
    write_atomic(path, json.dumps(value, indent=indent) + "\n", mode, sync)


def read_json(path: Path) -> dict[str, Any]:
    """Returns the object in a JSON file. Raises RunFolderError if the file is missing, unreadable or invalid."""
    try:
        value = json.loads(read_shared(path).decode())
    except FileNotFoundError:
        raise RunFolderError(f"there is no `{path}`", "is this the folder of a run? see `slurm-ft list`") from None
    except (OSError, ValueError) as error:
        hint = "check its file system, and try again" if is_transient(error) else "the file is damaged"
        raise RunFolderError(f"`{path}` cannot be read: {error}", hint) from None
    if not isinstance(value, dict):
        raise RunFolderError(f"`{path}` does not contain a JSON object", "the file is damaged")
    return value


def read_number(path: Path) -> float | None:
    """Returns the number in a file, or None if the file is missing, unreadable or has no number."""
    try:
        return float(read_shared(path))
    except (OSError, ValueError):
        return None


def read_log(path: Path, start: int) -> str:
    """Returns a log from byte `start` on, or '' if it is unreadable. A negative `start` counts from the end."""
    with contextlib.suppress(OSError), open(refreshed(path), "rb", opener=open_shared) as file:
        file.seek(start if start >= 0 else max(0, os.fstat(file.fileno()).st_size + start))
        return file.read().decode(errors="replace")
    return ""


def absolute(path: str) -> str:
    """Like os.path.abspath, but leaves URLs and the empty path alone."""
    return os.path.abspath(path) if path and "://" not in path else path


def relocated(path: str, old: str, new: str | os.PathLike[str]) -> str:
    """Returns where `path` is after the directory `old` has moved to `new`. `old` is '' if it is unknown."""
    is_inside = bool(old) and f"{path}/".startswith(f"{old}/")
    return os.path.abspath(new) + path.removeprefix(old) if is_inside else path
