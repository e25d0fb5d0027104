"""Creates private files and folders, and tells whether another user could have written a file.

Loading a pickle runs its code. The owner and mode of the open file decide whether that is safe: a user who can write to
one of its folders can replace the file, but cannot make the replacement belong to us. So shared folders are fine.
"""

from __future__ import annotations

import contextlib
import grp
import io
import os
import pwd
import stat
import tempfile
from pathlib import Path

from slurm_ft import env
from slurm_ft.util import lookup
from slurm_ft.util.coherence import open_shared
from slurm_ft.util.files import write_atomic

FILE_MODE = 0o600
FOLDER_MODE = 0o700
ROOT = 0


class NotPrivate(Exception):
    """Another user could have written a file. The message names the file and the reason."""


def make_folder(path: Path) -> None:
    """Creates a folder and its missing parents, all private. Folders that exist keep their mode."""
    try:
        path.mkdir(FOLDER_MODE, exist_ok=True)
    except FileNotFoundError:
        make_folder(path.parent)
        path.mkdir(FOLDER_MODE, exist_ok=True)


def write(path: Path, content: str | bytes, sync: bool = False) -> None:
    """Writes a private file atomically."""
    write_atomic(path, content, FILE_MODE, sync)


def forbid_foreign_writes(path: Path) -> None:
    """Makes a file that a library has written, or those in a folder, pass `check`. Others may still read them."""
    for file in lookup.glob(path, "*") if os.path.isdir(path) else [path]:
        with contextlib.suppress(OSError):  # some file systems have no modes
            mode = stat.S_IMODE(file.stat().st_mode)
            if mode & (stat.S_IWGRP | stat.S_IWOTH):
                file.chmod(mode & ~(stat.S_IWGRP | stat.S_IWOTH))


def open_checked(path: Path) -> io.BufferedReader:
    """Opens a file for reading. Raises NotPrivate if another user could have written it."""
    with contextlib.ExitStack() as on_error:
        file = on_error.enter_context(open(path, "rb", opener=open_shared))
        _check(path, os.fstat(file.fileno()))
        on_error.pop_all()
        return file


def check(path: Path) -> None:
    """Raises NotPrivate if another user could have written this file, or any file in this folder."""
    for file in lookup.glob(path, "**/*") if lookup.is_dir(path) else [path]:
        with contextlib.suppress(FileNotFoundError):
            if not lookup.is_dir(file):
                _check(file, file.stat())


def _check(path: Path, status: os.stat_result) -> None:
    path = path.resolve()
    if status.st_uid not in (os.geteuid(), ROOT):
        reason = f"belongs to another user (uid {status.st_uid})"
    elif status.st_mode & stat.S_IWOTH:
        reason = f"can be written by all users (mode {stat.S_IMODE(status.st_mode):04o})"
    elif status.st_mode & stat.S_IWGRP and (_has_acl(path) or not _is_trusted_group(status.st_gid)):
        reason = f"can be written by its group (gid {status.st_gid}, mode {stat.S_IMODE(status.st_mode):04o})"
    else:
        return
    if not _is_as_private_as_possible(path, status):
        raise NotPrivate(f"`{path}` {reason}")


def _has_acl(path: Path) -> bool:
    """With an access control list, the group's bits stand for all users and groups that it names."""
    try:
        return "system.posix_acl_access" in os.listxattr(path)
    except OSError:
        return False


def _is_trusted_group(gid: int) -> bool:
    """With `fsGroup`, the kubelet makes a volume's files writable for a group of the pod whenever it mounts them.

    That admits nobody new, because whoever can mount the claim can also run as this user. KUBERNETES_SERVICE_HOST would
    be the wrong sign of a pod: a Slurm cluster with many users can run in pods too.
    """
    is_group_of_pod = os.environ.get(env.IN_POD) == "1" and gid in (os.getegid(), *os.getgroups())
    return is_group_of_pod or _is_user_private_group(gid)


def _is_user_private_group(gid: int) -> bool:
    """Returns whether this user is the group's only member, which makes a umask of 002 harmless."""
    if gid == ROOT:  # container platforms put arbitrary users into this group
        return False
    try:
        user = pwd.getpwuid(os.geteuid())
        group = grp.getgrgid(gid)
    except KeyError:
        return False
    return gid == user.pw_gid and group.gr_name == user.pw_name and set(group.gr_mem) <= {user.pw_name}


def _is_as_private_as_possible(path: Path, status: os.stat_result) -> bool:
    """Returns whether a new private file beside this one gets the same owner and is no less writable.

    SMB and object stores report one owner and mode for all files, and NFS may map the user to another. Their mount
    decides who has access, and no file could pass the check.
    """
    try:
        with tempfile.TemporaryFile(dir=path.parent) as probe:
            best = os.fstat(probe.fileno())
    except OSError:
        return False
    extra_writers = status.st_mode & ~best.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return (best.st_dev, best.st_uid) == (status.st_dev, status.st_uid) and not extra_writers
