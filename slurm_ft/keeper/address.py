"""The keeper: a small process per host that holds memory which outlives ranks, attempts and steps (server.py). Here is
what is said between it and the processes of its run, and the client that says it.

Standard library alone: the keeper imports no torch, opens no GPU, and never maps what it holds.

A SOCK_SEQPACKET Unix socket: one packet is one JSON object, descriptors travel beside it (SCM_RIGHTS). A request
has `v`, `op` and what the operation needs; the answer has `ok`, and `why` in words when it is refused.

    make  bytes               memory that the keeper has made and filled with pages -> one descriptor
    put   name meta           hold these descriptors under a name; replaces what was there
    get   name claim wait     what is held: meta, descriptors; with `claim` the caller becomes its owner, and where a
                              neighbor holds something newer that is brought first (with `both` two snapshots of it)
    list                      names, sizes and owners
    drop  name                let go

The owner of a name is the process that put or claimed it last. While it lives nobody else can put, claim or drop
that name: a claim waits for its end, at most `wait` seconds. So memory never has two writers.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
from pathlib import Path


def socket_path(run: str | Path, host: str, uid: int | None = None) -> Path:
    """The socket of the keeper on `host` for the run folder `run`, in a folder that only its user can enter.

    `/tmp` by its name, not TMPDIR: keeper and ranks must find the same place whatever their environments say, and a
    socket's path may have 107 bytes. Where a site gives each job a /tmp of its own, all steps of the job share it.
    """
    key = hashlib.sha256(f"{os.path.abspath(run)}\0{host}".encode()).hexdigest()[:16]
    return Path("/tmp", f"slurm-ft-{os.getuid() if uid is None else uid}", key, "keeper")


def make_private_directory(folder: Path) -> None:
    """Make `folder` and its parent, closed to everybody else.

    Raises PermissionError when somebody else has made one of them: who owns a folder can put another socket there.
    """
    for place in (folder.parent, folder):
        with contextlib.suppress(FileExistsError):
            place.mkdir(mode=0o700)
        check_private_directory(place)


def check_private_directory(folder: Path) -> None:
    """Raises PermissionError unless this is a folder (no link) of our own that nobody else can enter."""
    found = os.lstat(folder)
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or stat.S_IMODE(found.st_mode) & 0o077:
        raise PermissionError(f"`{folder}` is not a folder of this user's alone")
