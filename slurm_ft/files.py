from __future__ import annotations

import contextlib
import json
import os
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from slurm_ft.errors import RunFolderError
from slurm_ft.storage import is_transient


def write_atomic(path: Path, content: str | bytes, mode: int = 0o644, sync: bool = False) -> None:
    """Write this beside `path` and rename it there, so that no reader ever sees half of it."""
    handle, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(handle, "wb") as file:
            file.write(content.encode() if isinstance(content, str) else content)
            if sync:  # or a crash of this host may leave an empty file under the final name
                file.flush()
                os.fsync(file.fileno())
        os.chmod(name, mode)
        os.replace(name, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(name)
        raise


def write_json(
    path: Path, value: Mapping[str, Any], mode: int = 0o644, indent: int | None = 1, sync: bool = False
) -> None:
    """With an indent it is for people too, and takes four times as long."""
    write_atomic(path, json.dumps(value, indent=indent) + "\n", mode, sync)


def read_json(path: Path) -> dict[str, Any]:
    """The object in a JSON file. Raises RunFolderError, with the reason, when there is none."""
    try:
        value = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        raise RunFolderError(f"there is no `{path}`", "is this the folder of a run? see `slurm-ft list`") from None
    except (OSError, ValueError) as error:
        hint = "check its file system, and try again" if is_transient(error) else "the file is damaged"
        raise RunFolderError(f"`{path}` cannot be read: {error}", hint) from None
    if not isinstance(value, dict):
        raise RunFolderError(f"`{path}` holds no object", "the file is damaged")
    return value
