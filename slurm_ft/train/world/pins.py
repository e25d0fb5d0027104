"""The files that one process has read during its start-up, and copies of those that are pinned. All ranks share them.

The folder SLURM_FT_PINNED belongs to one submission:

    started                     its time is the start of the submission, by the file system's clock
    prologues/<job's start>     the seconds for which a later job's script ran before the head; its time is their end
    written/<path's digest>     the run has written or deleted this file or directory
    preload.json                what the zygotes import
    imports/                    what the processes behind wrappers have imported (train/preload/traces.py)
    preloaded/<path's digest>   a zygote imports this pinned module
    <process>/reads/<replica>.<attempt>.<rank>    a `Read` on each line
    <process>/copies/<path>     a copy
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import math
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from slurm_ft import env
from slurm_ft.train.world.identity import digest
from slurm_ft.train.world.locations import is_module
from slurm_ft.util import lookup, private
from slurm_ft.util.json_lines import append_line, read_lines

MAX_COPY_BYTES = 1 << 20
MAX_READS = 16
"""A start-up that reads a file more often polls it, and would wait forever with a copy."""
SHELL_SUFFIXES = (".sh", ".bash", ".sbatch", ".slurm")


class Read(NamedTuple):
    """What is known of a file that a process has read.

    Attributes:
        path: Its absolute path.
        stamp: Its size and modification time at that moment, or [] if it is meant to change.
        is_pinned: Whether a restart gets a copy. Otherwise it only gets a warning if the file has changed.
        times: How often the start-up has read it. 0 if it is only named on the command line.
        target: The real path of a config file.
    """

    path: str
    stamp: list[int]
    is_pinned: bool = False
    times: int = 1
    target: str = ""

    @property
    def has_copy(self) -> bool:
        """Whether the file is pinned, and its path still leads to the same target.

        A link such as `latest` that now leads elsewhere means another file, and not an edit.
        """
        if not self.is_pinned:
            return False
        return not self.target or self.target == os.path.realpath(self.path)


def stamp_of(path: str) -> list[int]:
    """Returns the size and modification time of a regular file, and [] for anything else."""
    with contextlib.suppress(OSError, ValueError):
        status = os.stat(path)
        if stat.S_ISREG(status.st_mode):
            return [status.st_size, status.st_mtime_ns]
    return []


def read_file(path: str, limit: float = math.inf) -> bytes | None:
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
    if not lookup.is_dir(root):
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
    """The files of the process `identity`. All paths are absolute. Methods raise OSError if the file system fails."""

    def __init__(self, environ: Mapping[str, str], identity: str) -> None:
        self._root = environ[env.PINNED]
        self._copies = os.path.join(self._root, identity, "copies")
        self._lists = Path(self._root, identity, "reads")
        self._attempt = f"{environ[env.REPLICA]}.{environ[env.ATTEMPT]}."
        self._written: set[str] = set()
        self._own_list = self._lists / f"{self._attempt}{environ.get('RANK')}"

    @functools.cached_property
    def _started(self) -> int:
        return os.stat(os.path.join(self._root, "started")).st_mtime_ns

    def is_recent(self, path: str) -> bool:
        """Returns whether a file has been created or changed since the submission started."""
        return max(os.stat(path).st_ctime_ns, os.lstat(path).st_ctime_ns) > self._started

    # What the process has read

    def claim(self) -> bool:
        """Returns True in the first rank that runs this process."""
        try:
            os.mkdir(self._lists.parent, private.FOLDER_MODE)
        except FileExistsError:
            return False
        return True

    def add(self, read: Read) -> None:
        append_line(self._own_list, **read._asdict())

    def earlier_reads(self) -> dict[str, Read]:
        """Returns what other attempts have read, by path. A file stays pinned only if every read has left it so."""
        lists = [file for file in sorted(lookup.glob(self._lists, "*")) if not file.name.startswith(self._attempt)]
        reads = self._reads_of_earlier_release()
        for line in itertools.chain.from_iterable(map(read_lines, lists)):
            read = Read(**line)
            first = reads.get(read.path, read)
            if not first.times:  # only the command line has named it so far
                first = read
            elif not read.times:
                continue
            is_pinned = first.is_pinned and read.is_pinned
            reads[read.path] = read._replace(is_pinned=is_pinned, times=max(first.times, read.times))
        return reads

    def _reads_of_earlier_release(self) -> dict[str, Read]:
        """Returns a read for each copy, if an earlier release has left them. It has only a file `first.<replica>`."""
        if not any(lookup.glob(self._lists.parent, "first.*")):
            return {}
        paths = [copy[len(self._copies) :] for copy in _files_below(self._copies)]
        return {path: Read(path, [0, 0], is_pinned=True, times=MAX_READS) for path in paths}

    def describe_changes(self, reads: Iterable[Read]) -> dict[str, str]:
        """Returns a warning, by key, for each file without a copy that somebody other than the run has changed."""
        consequence = "it is not pinned, so this restart reads it as it is now"
        warnings = {}
        for read in reads:
            if not read.stamp:  # it is meant to change
                continue
            if self.has_changed(read) and not read.has_copy:
                warnings[f"changed {read.path}"] = f"{read.path} has changed since the first attempt: {consequence}"
        return warnings

    def has_changed(self, read: Read) -> bool:
        """Returns whether somebody other than the run has changed or deleted the file. Most calls cost one stat()."""
        stamp = stamp_of(read.path)
        if stamp == read.stamp:
            return False
        is_local_to_node = stamp and not is_module(read.path) and not self.is_recent(read.path)
        is_same = read.is_pinned and read_file(self.copy_path(read.path)) == read_file(read.path, MAX_COPY_BYTES)
        if is_local_to_node or is_same:
            return False
        return not self.is_written(read.path)

    # What the whole run has done to a file

    def _marker(self, kind: str, path: str) -> str:
        return os.path.join(self._root, kind, digest(path))

    def note_written(self, path: str) -> None:
        for name in {path, os.path.realpath(path)} - self._written:  # the reader may use another name than the writer
            create_file(self._marker("written", name))
            self._written.add(name)

    def is_written(self, path: str) -> bool:
        """Returns whether the run has written a file or a directory above it, or a batch script has generated it."""
        names = {Path(path), Path(os.path.realpath(path))}
        places = names.union(*(name.parents for name in names))
        has_marker = any(os.path.exists(self._marker("written", str(each))) for each in places)
        return has_marker or self._is_generated(path)

    def _is_generated(self, path: str) -> bool:
        """Returns whether a later job's batch script has written a file, such as a list of that job's hosts."""
        if is_module(path) or not os.path.exists(path):  # a new copy of the checkout must not change the code
            return False
        modified = os.stat(path).st_mtime
        for file in _files_below(os.path.join(self._root, "prologues")):
            with contextlib.suppress(ValueError):
                before_end = os.stat(file).st_mtime - modified  # seconds before the end of that job's script
                if 0 <= before_end <= float(read_file(file) or b""):
                    return True
        return False

    def note_preloaded(self, path: str) -> None:
        if os.path.exists(self.copy_path(path)):
            create_file(self._marker("preloaded", path), json.dumps([path, self.copy_path(path)]).encode())

    # Copies

    def copy_path(self, path: str) -> str:
        return self._copies + path

    def add_copy(self, path: str, content: bytes) -> None:
        create_file(self.copy_path(path), content)

    def keep_overwritten(self, path: str, content: bytes) -> str:
        """Stores the content of a file where a resubmission does not delete it. Returns that place."""
        backup = os.path.join(os.path.dirname(self._root), "overwritten", self._own_list.name + path)
        create_file(backup, content)
        return backup


def check_command(command: Sequence[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Notes the shell scripts that a rank's command names. In a restart, returns warnings for those that have changed.

    A shell reads them, so they cannot be pinned.
    """
    pins = Pins(environ, "command")
    reads = pins.earlier_reads()
    if reads:
        return pins.describe_changes(reads.values())
    for word in " ".join(command).split():
        path = os.path.abspath(os.path.join(environ[env.WORKDIR], word.strip("'\";")))
        may_be_shell_script = path.endswith(SHELL_SUFFIXES) or word in command[:2]
        if may_be_shell_script and not is_module(path):
            pins.add(Read(path, stamp_of(path)))
    return {}
