"""The path of a keeper's Unix socket, and the private directory that protects it."""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
from pathlib import Path


def socket_path(run: str | Path, host: str, uid: int | None = None) -> Path:
    """Returns the socket path of the keeper on node `host` for the run folder `run`.

    The path ignores TMPDIR: the keeper and the ranks must agree on it whatever their environments, and socket paths are
    limited to 107 bytes. On sites with a private /tmp per job, all job steps share that /tmp.
    """
    key = hashlib.sha256(f"{os.path.abspath(run)}\0{host}".encode()).hexdigest()[:16]
    return Path("/tmp", f"slurm-ft-{os.getuid() if uid is None else uid}", key, "keeper")


def make_private_directory(directory: Path) -> None:
    """Creates `directory` and its parent with mode 0700.

    Raises PermissionError if another user owns either one, because that user could substitute the socket.
    """
    for path in (directory.parent, directory):
        with contextlib.suppress(FileExistsError):
            path.mkdir(mode=0o700)
        check_private_directory(path)


def check_private_directory(directory: Path) -> None:
    """Raises PermissionError unless `directory` is a real directory that only the current user can access."""
    info = os.lstat(directory)
    if not stat.S_ISDIR(info.st_mode) or info.st_uid != os.getuid() or stat.S_IMODE(info.st_mode) & 0o077:
        raise PermissionError(f"`{directory}` is not a private directory of this user")
