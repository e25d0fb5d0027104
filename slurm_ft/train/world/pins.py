"""The copies and digests of the files that one process has read. All ranks share them, and the first writer wins.

The folder SLURM_FT_PINNED belongs to one submission:

    started                     its time is the start of the submission, by the file system's clock
    prologues/<job's start>     the seconds for which a later job's script ran before the head; its time is their end
    written/<path's digest>     the run has written or deleted this file or directory
    read/<path's digest>        Python has read this config file
    preload.json                what the zygotes import
    imports/                    what the processes behind wrappers have imported (train/preload/traces.py)
    preloaded/<path's digest>   a zygote imports this pinned module
    <process>/first.<replica>   the first attempt in which this replica ran the process
    <process>/copies/<path>     a copy
    <process>/digests/<path's digest>    the digest of a file that cannot be pinned
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import stat
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from slurm_ft import env
from slurm_ft.train.world.locations import is_module
from slurm_ft.train.world.processes import digest

MAX_COPY_BYTES = 1 << 20
MAX_DIGEST_BYTES = 64 << 20
"""A larger file is data, and the fingerprint of the training covers it."""
HINT = (
    "undo the edit or accept it, and submit the run again with the same --run-dir, which resumes from the last "
    "checkpoint on disk; --no-pin-files accepts all edits"
)


def read_file(path: str, limit: int = MAX_DIGEST_BYTES) -> bytes | None:
    """Returns the content of a regular file, or None if there is no such file or it is larger than `limit`."""
    try:
        status = os.stat(path)
        if not stat.S_ISREG(status.st_mode) or status.st_size > limit:
            return None
        with open(path, "rb") as file:
            return file.read()
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return None


def create_file(path: str, content: bytes = b"") -> None:
    """Creates a private file with all its content, unless it exists."""
    if os.path.exists(path):
        return
    os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
    partial = os.path.join(os.path.dirname(path), f".partial-{os.urandom(8).hex()}")
    try:
        with open(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(content)
        os.rename(partial, path)  # not all file systems have hard links, and racing writers have the same content
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(partial)


def _files_below(folder: str) -> Iterator[str]:
    for directory, _, names in os.walk(folder):
        yield from (os.path.join(directory, name) for name in names if not name.startswith(".partial-"))


def pin_preload(root: Path, scan: Callable[[], Sequence[str]]) -> tuple[str, ...]:
    """Returns the steps of the submission's first zygote, which `scan` derives from the program's source.

    Other steps could change the program's random numbers, because some imports draw them. There are no steps if a
    zygote would import a module that has been edited.
    """
    if not root.is_dir():
        return tuple(scan())
    file = str(root / "preload.json")
    with contextlib.suppress(OSError, ValueError):
        if not os.path.exists(file):
            create_file(file, json.dumps(scan()).encode())
        for marker in _files_below(str(root / "preloaded")):
            path, copy = json.loads(read_file(marker) or b"")
            if read_file(path) != read_file(copy):
                return ()
        return tuple(json.loads(read_file(file) or b""))
    return tuple(scan())


class Pins:
    """The files of the process `identity`. All paths are absolute. Methods raise OSError if the file system fails.

    Attributes:
        is_restart: Whether this replica has run the process in an earlier attempt.
    """

    def __init__(self, environ: Mapping[str, str], identity: str) -> None:
        self._root = environ[env.PINNED]
        self._started = os.stat(os.path.join(self._root, "started")).st_mtime_ns
        self._copies = os.path.join(self._root, identity, "copies")
        self._digests = os.path.join(self._root, identity, "digests")
        self._first = os.path.join(self._root, identity, f"first.{environ[env.REPLICA]}")
        self._attempt = environ[env.ATTEMPT].encode()
        first_attempt = read_file(self._first)
        self._has_begun = first_attempt is not None
        self.is_restart = first_attempt not in (None, self._attempt)

    def is_recent(self, path: str) -> bool:
        """Returns whether a file has been created or changed since the submission started."""
        return max(os.stat(path).st_ctime_ns, os.lstat(path).st_ctime_ns) > self._started

    def _begin(self) -> None:
        if not self._has_begun:
            create_file(self._first, self._attempt)
            self._has_begun = True

    # What the whole run has done to a file

    def _marker(self, kind: str, path: str) -> str:
        return os.path.join(self._root, kind, digest(path))

    def note_written(self, path: str) -> None:
        for name in {path, os.path.realpath(path)}:  # the reader may use another name than the writer
            create_file(self._marker("written", name))

    def is_written(self, path: str) -> bool:
        names = {Path(path), Path(os.path.realpath(path))}
        places = names.union(*(name.parents for name in names))
        return any(os.path.exists(self._marker("written", str(each))) for each in places) or self._is_generated(path)

    def _is_generated(self, path: str) -> bool:
        """Returns whether a later job's batch script has written a file, such as a list of that job's hosts."""
        if is_module(path) or not os.path.exists(path):  # a new copy of the checkout must not change the code
            return False
        modified = os.stat(path).st_mtime
        for file in _files_below(os.path.join(self._root, "prologues")):
            with contextlib.suppress(ValueError):
                if 0 <= os.stat(file).st_mtime - modified <= float(read_file(file) or b""):
                    return True
        return False

    def note_read(self, path: str) -> None:
        create_file(self._marker("read", path))

    def note_preloaded(self, path: str) -> None:
        if os.path.exists(self.copy_path(path)):
            create_file(self._marker("preloaded", path), json.dumps([path, self.copy_path(path)]).encode())

    # Copies

    def copy_path(self, path: str) -> str:
        return self._copies + path

    def copied(self) -> list[str]:
        """Returns the files that have a copy."""
        return [copy[len(self._copies) :] for copy in _files_below(self._copies)]

    def add_copy(self, path: str, content: bytes) -> None:
        self._begin()
        create_file(self.copy_path(path), content)

    def is_edited(self, path: str) -> bool:
        """Returns whether a file has a copy, and somebody other than the run has changed or deleted the file."""
        copy = read_file(self.copy_path(path))
        return copy is not None and copy != read_file(path, MAX_COPY_BYTES) and not self.is_written(path)

    # Digests

    def add_digest(self, path: str, why: str, until_read: bool = False) -> None:
        """Records a file that cannot be pinned, and `why`. With `until_read`, only while Python has not read it."""
        self._begin()
        file = os.path.join(self._digests, digest(path, until_read))
        if not os.path.exists(file) and (content := read_file(path)) is not None:
            record = {"path": path, "sha256": hashlib.sha256(content).hexdigest(), "why": why, "until_read": until_read}
            create_file(file, json.dumps(record).encode())

    def find_change(self, path: str = "") -> str:
        """Describes a change to a file that has only a digest, or returns ''. Looks at `path`, or else at all."""
        for file in [os.path.join(self._digests, digest(path, False))] if path else _files_below(self._digests):
            with contextlib.suppress(ValueError):  # there is no digest, or a crash of its node has left it empty
                record = json.loads(read_file(file) or b"")
                is_void = record["until_read"] and os.path.exists(self._marker("read", record["path"]))
                if not is_void and self._differs(record["path"], record["sha256"]):
                    return f"{record['path']} has changed since the first attempt, and {record['why']}"
        return ""

    def _differs(self, path: str, sha256: str) -> bool:
        if not os.path.exists(path):  # a program that needs it reports that, and a cache is rebuilt
            return False
        if not self.is_recent(path):  # a node-local file may differ between nodes
            return False
        return hashlib.sha256(read_file(path) or b"").hexdigest() != sha256 and not self.is_written(path)
