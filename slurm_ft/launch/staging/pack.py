"""Packs Python environments into a tar archive: `python -m slurm_ft.launch.staging.pack --into DIR PYTHON...`.

Prints the archive's path, SHA-256, size and directories as JSON. The archive is cached for later runs and jobs, and
replaced when the environment changes.

Files that Python reads at startup or on import are copied. All others become symlinks to the shared environment, so
every path also exists in the copy. Hard-coded paths, as in editable installs, keep pointing to the shared environment.
The base Python of a virtual environment is packed too, unless it is the system Python.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import io
import itertools
import json
import os
import signal
import stat
import subprocess
import sys
import tarfile
import tempfile
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from pathlib import Path
from typing import IO, Any, NamedTuple

from slurm_ft.errors import SlurmFTError, TryAgain, UsageError
from slurm_ft.launch.staging.mirror import FOLDERS, is_below
from slurm_ft.util import lookup
from slurm_ft.util.files import write_atomic

SYSTEM_PREFIXES = ("/usr",)
"""A Python under these directories is already on every node's local disk."""
MAX_SCRIPT_BYTES = 64 << 10
"""Files in `bin` up to this size are assumed to be scripts and are copied."""
BYTECODE = "/__pycache__/"
"""Python writes bytecode at any time, so changes under this directory do not invalidate the archive."""
QUERY_TIMEOUT = 120.0
QUERY_SCRIPT = """
import sys
sys.path[:] = filter(None, sys.path)  # without the working directory. Python 3.10 has no -P
import json, os
more = [entry.rstrip("/") for entry in os.environ.get("PYTHONPATH", "").split(":")]
print(json.dumps({"prefixes": [sys.prefix, sys.base_prefix], "path": sys.path, "more": more}))
"""


class Source(NamedTuple):
    """The `folders` to pack, and the site-packages directories (`packages`) on the interpreters' `sys.path`."""

    folders: tuple[str, ...]
    packages: frozenset[str]


class Item(NamedTuple):
    """A file, directory or symlink to pack, by its path in the shared environment. `target` is a symlink's target."""

    path: str
    mode: int
    size: int = 0
    mtime: int = 0
    target: str = ""


def find_source(pythons: Sequence[str], environ: Mapping[str, str]) -> Source:
    """Returns the directories that these interpreters load from. Raises UsageError if all are system directories."""
    infos = [_query(python, environ) for python in pythons]
    packages = frozenset(path for info in infos for path in info["path"] if path.endswith("-packages"))
    folders = {path for info in infos for path in info["prefixes"]}
    modules = packages.intersection(*[info["more"] for info in infos])
    folders |= {path for path in modules if not is_below(path, folders)}
    shared = tuple(sorted(path for path in folders if not is_below(path, SYSTEM_PREFIXES)))
    if not shared:
        raise UsageError(
            f"{' and '.join(pythons)} is the system Python, so there is no environment to stage",
            "make a virtual environment, and start the program with its python",
        )
    return Source(shared, packages)


def _query(python: str, environ: Mapping[str, str]) -> dict[str, Any]:
    try:
        result = subprocess.run(
            [python, "-c", QUERY_SCRIPT], env=dict(environ), capture_output=True, timeout=QUERY_TIMEOUT
        )
        return json.loads(result.stdout)  # type: ignore[no-any-return]
    except (OSError, ValueError, subprocess.TimeoutExpired) as error:
        raise UsageError(
            f"cannot query the environment of `{python}`: {error}", "check that it is a Python interpreter"
        ) from None


class _Directory(NamedTuple):
    """A directory to scan. `parts` is its path relative to the environment, or None to symlink all of its entries."""

    path: str
    parts: tuple[str, ...] | None


SITE_PACKAGES_PARTS = ("lib", "python", "site-packages")


def list_items(source: Source, threads: Executor) -> list[Item]:
    """Returns the items to pack, sorted by path. Raises OSError."""
    directories = [
        _Directory(folder, SITE_PACKAGES_PARTS if folder in source.packages else ()) for folder in source.folders
    ]
    items: list[Item] = []
    while directories:
        scans = list(threads.map(lambda directory: list(_scan(directory, source)), directories))
        directories = []
        for item, subdirectory in itertools.chain.from_iterable(scans):
            items.append(item)
            if subdirectory is not None:
                directories.append(subdirectory)
    return sorted(items)


def _scan(directory: _Directory, source: Source) -> Iterator[tuple[Item, _Directory | None]]:
    """Yields each item in a directory, paired with the subdirectory to scan next or None."""
    with os.scandir(directory.path) as entries:
        for entry in entries:
            status = entry.stat(follow_symlinks=False)
            parts = None if directory.parts is None else (*directory.parts, entry.name)
            copied = parts is not None and is_copied(parts, status, entry.path in source.packages)
            if entry.path in source.folders:
                continue  # scanned as a top-level directory
            if stat.S_ISLNK(status.st_mode):
                yield Item(entry.path, status.st_mode, target=_target(entry.path, source.folders)), None
            elif stat.S_ISDIR(status.st_mode) and any(is_below(folder, (entry.path,)) for folder in source.folders):
                yield Item(entry.path, status.st_mode), _Directory(entry.path, parts if copied else None)
            elif not copied:
                yield Item(entry.path, stat.S_IFLNK | 0o777, target=entry.path), None
            elif stat.S_ISDIR(status.st_mode):
                yield Item(entry.path, status.st_mode), _Directory(entry.path, parts)
            else:
                yield Item(entry.path, status.st_mode, status.st_size, int(status.st_mtime)), None


def is_copied(parts: tuple[str, ...], status: os.stat_result, on_path: bool) -> bool:
    """Returns True to copy an entry and False to symlink it. `parts` is its path relative to the environment."""
    regular = stat.S_ISREG(status.st_mode)
    match parts:
        case ("bin" | "lib" | "lib64" | "pyvenv.cfg",):
            return True
        case (_,):
            return False
        case ("bin", name):
            return regular and (name.startswith("python") or status.st_size <= MAX_SCRIPT_BYTES)
        case (_, name):
            return name.startswith("python") or (regular and ".so" in name)
        case (_, _, name) if name.endswith("-packages"):
            return on_path
        case (_, _, name) if name == "test" or name.startswith("config-"):
            return False  # a third of the standard library, and unused in training
        case _:
            return regular or stat.S_ISDIR(status.st_mode)


def _target(path: str, folders: tuple[str, ...]) -> str:
    """Returns a symlink's target in the copy: relative if the target is packed too, otherwise absolute."""
    absolute = os.path.normpath(os.path.join(os.path.dirname(path), os.readlink(path)))
    return os.path.relpath(absolute, os.path.dirname(path)) if is_below(absolute, folders) else os.path.realpath(path)


def content_key(source: Source, items: Sequence[Item]) -> str:
    """Returns a cache key computed from the items' paths, sizes and modification times."""
    listed = [item for item in items if BYTECODE not in item.path and not item.path.endswith(BYTECODE.rstrip("/"))]
    return hashlib.sha256(json.dumps([source.folders, listed]).encode()).hexdigest()


# --- the archive ---------------------------------------------------------------------------------------------------


THREADS = 16
"""Number of concurrent reads, which hide the latency of a shared file system."""
READ_AHEAD_FILES = 256
READ_AHEAD_MAX_BYTES = 1 << 20
"""Only files up to this size are prefetched."""
BLOCK = 1 << 20
TRIES = 3


class Archive(NamedTuple):
    """A packed environment. It is uncompressed, so `size` is also about the disk space needed to unpack it."""

    path: str
    sha256: str
    size: int


def ensure_archive(source: Source, directory: Path) -> Archive:
    """Returns the archive of `source` in `directory`, creating it if needed.

    Raises TryAgain if the environment keeps changing, or OSError.
    """
    directory.mkdir(mode=0o700, exist_ok=True)
    prefix = hashlib.sha256(json.dumps(source.folders).encode()).hexdigest()[:8]
    with ThreadPoolExecutor(THREADS) as threads, tempfile.TemporaryDirectory(dir=directory) as scratch:
        items = list_items(source, threads)
        for _ in range(TRIES):
            key = content_key(source, items)
            archive = directory / f"{prefix}-{key[:16]}.tar"
            with contextlib.suppress(OSError, IndexError):  # not cached
                digest = _digest_file(archive).read_text().split()[0]
                return Archive(str(archive), digest, archive.stat().st_size)
            new = Path(scratch, "new")
            digest = _write(new, source, items, threads)
            items = list_items(source, threads)
            if content_key(source, items) == key:
                size = new.stat().st_size
                _publish(new, archive, digest, prefix)
                return Archive(str(archive), digest, size)
    raise TryAgain(
        f"{' or '.join(source.folders)} changed while it was being packed",
        "wait for package installations there to finish",
    )


def _digest_file(archive: Path) -> Path:
    """Returns the path of the archive's checksum file, in sha256sum format. Its presence marks the archive complete."""
    return archive.with_suffix(".sha256")


def _publish(new: Path, archive: Path, digest: str, prefix: str) -> None:
    """Moves a new archive into place and deletes older archives of the same environment."""
    for old in lookup.glob(archive.parent, f"{prefix}-*"):
        old.unlink(missing_ok=True)
    os.replace(new, archive)
    write_atomic(_digest_file(archive), f"{digest}  {archive.name}\n", 0o600)


class _HashingWriter:
    """Writes to a file and computes the SHA-256 of the data."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.digest = hashlib.sha256()

    def write(self, data: bytes) -> int:
        self.digest.update(data)
        return self._file.write(data)


def _write(path: Path, source: Source, items: Sequence[Item], threads: Executor) -> str:
    """Writes a reproducible archive and returns its SHA-256."""
    with open(path, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        out = _HashingWriter(file)
        with tarfile.open(fileobj=out, mode="w|", bufsize=BLOCK, copybufsize=BLOCK) as archive:  # type: ignore[call-overload]
            _add(archive, Item(FOLDERS, stat.S_IFREG | 0o600), json.dumps(source.folders).encode())
            for item, data in _read_ahead(items, threads):
                if data is None:
                    with open(item.path, "rb") as large:
                        archive.addfile(_header(item, item.size), large)
                else:
                    _add(archive, item, data)
    return out.digest.hexdigest()


def _add(archive: tarfile.TarFile, item: Item, data: bytes) -> None:
    archive.addfile(_header(item, len(data)), io.BytesIO(data))


def _header(item: Item, size: int) -> tarfile.TarInfo:
    header = tarfile.TarInfo(item.path.lstrip("/"))
    header.mode = stat.S_IMODE(item.mode) | stat.S_IRUSR | stat.S_IWUSR
    header.mtime = item.mtime
    if stat.S_ISLNK(item.mode):
        header.type = tarfile.SYMTYPE
        header.linkname = item.target
    elif stat.S_ISDIR(item.mode):
        header.type = tarfile.DIRTYPE
        header.mode = header.mode | stat.S_IXUSR
    else:
        header.size = size
    return header


def _read_ahead(items: Iterable[Item], threads: Executor) -> Iterator[tuple[Item, bytes | None]]:
    """Yields each item with its prefetched content: empty for symlinks and directories, None for large files.

    Files that have disappeared are skipped. The caller detects such changes by scanning again.
    """
    pending: deque[tuple[Item, Future[bytes | None]]] = deque()
    for item in items:
        pending.append((item, threads.submit(_read, item)))
        if len(pending) > READ_AHEAD_FILES:
            yield from _ready(*pending.popleft())
    for entry in pending:
        yield from _ready(*entry)


def _ready(item: Item, content: Future[bytes | None]) -> Iterator[tuple[Item, bytes | None]]:
    with contextlib.suppress(FileNotFoundError):
        yield item, content.result()


def _read(item: Item) -> bytes | None:
    if not stat.S_ISREG(item.mode):
        return b""
    return None if item.size > READ_AHEAD_MAX_BYTES else Path(item.path).read_bytes()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--into", required=True, type=Path, metavar="DIR")
    parser.add_argument("python", nargs="+")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # unwinds and removes partial files
    try:
        archive = ensure_archive(find_source(options.python, os.environ), options.into)
    except SlurmFTError as error:
        sys.exit(error.message)
    except OSError as error:
        sys.exit(f"{error.filename or options.into}: {error.strerror or error}")
    print(json.dumps(archive._asdict()))


if __name__ == "__main__":
    main()
