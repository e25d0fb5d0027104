"""Small files that the head node keeps reading, and that must change after its death, such as the controller's address.

On NFSv4 the dead node holds a delegation for such a file (util/coherence.py). So each version is a new file, and the
public name is a symbolic link to the newest. A link is never opened, and so never delegated.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from pathlib import Path

from slurm_ft.util import lookup, secrets
from slurm_ft.util.coherence import refresh_directory
from slurm_ft.util.files import write_atomic

RETENTION = 600.0
"""Seconds for which a replaced version is kept. By then its delegations have been returned or have expired."""


def write(path: Path, text: str) -> None:
    """Replaces the text atomically. Only its owner may read it. Raises OSError."""
    version = path.with_name(f"{path.name}.{secrets.token_hex(8)}")
    write_atomic(version, text, 0o600)
    link = version.with_name(f".{version.name}")
    try:
        link.symlink_to(version.name)
    except OSError:  # some file systems have no links
        os.replace(version, path)
        return
    os.replace(link, path)
    with contextlib.suppress(OSError):
        _delete_old_versions(path, version)


def read(path: Path) -> str:
    """Returns the current text. Raises OSError."""
    refresh_directory(path.parent)
    return path.read_text()


def _delete_old_versions(path: Path, current: Path) -> None:
    now = current.stat().st_mtime
    versions = sorted((file.stat().st_mtime, file) for file in lookup.glob(path.parent, f"{path.name}.*"))
    for (_, file), (replaced_at, _) in itertools.pairwise(versions):
        if now - replaced_at > RETENTION:
            file.unlink()
