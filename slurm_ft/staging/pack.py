"""Packs Python environments into one file: `python -m slurm_ft.staging.pack --into DIR PYTHON...`.

Prints what there is, as JSON. The file is a tar archive with its SHA-256 beside it. It is kept, so that the next run,
or the same one in another job, need not pack again; when the environment has changed, the new one takes its place.

What Python reads when it starts and imports is copied, and the rest are links. So every name below the environment's
folder is there in the copy too, and whatever has the old place written into it (an editable install, a compiler's path)
finds the shared environment, which stays where it is. The base Python of a virtual environment is copied like one,
unless it is the host's own.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import io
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
from slurm_ft.files import write_atomic
from slurm_ft.staging.layout import FOLDERS, is_below

SYSTEM_PREFIXES = ("/usr",)
"""A Python below it is on every host's own disk."""
MAX_SCRIPT_BYTES = 64 << 10
"""Bytes that a program in `bin` may have to be copied: scripts have fewer."""
BYTECODE = "/__pycache__/"
"""Python writes it whenever it likes: that is no change of the environment."""
QUERY_TIMEOUT = 120.0
QUERY_SCRIPT = """
import json, os, sys
more = [entry.rstrip("/") for entry in os.environ.get("PYTHONPATH", "").split(":")]
print(json.dumps({"prefixes": [sys.prefix, sys.base_prefix], "path": sys.path, "more": more}))
"""


class Source(NamedTuple):
    """The `folders` to be copied, and the site-packages, in them or themselves, that some Python has on its path."""

    folders: tuple[str, ...]
    packages: frozenset[str]


class Item(NamedTuple):
    """A file, folder or link of the copy, by its path in the shared environment. `target` is where a link leads."""

    path: str
    mode: int
    size: int = 0
    changed: int = 0
    target: str = ""


def find_source(pythons: Sequence[str], surroundings: Mapping[str, str]) -> Source:
    """What these Pythons start from. Raises UsageError where that is nothing but the host's own."""
    found = [_query(python, surroundings) for python in pythons]
    packages = frozenset(place for about in found for place in about["path"] if place.endswith("-packages"))
    folders = {place for about in found for place in about["prefixes"]}
    modules = packages.intersection(*[about["more"] for about in found])
    folders |= {place for place in modules if not is_below(place, folders)}
    shared = tuple(sorted(place for place in folders if not is_below(place, SYSTEM_PREFIXES)))
    if not shared:
        raise UsageError(
            f"{' and '.join(pythons)} is the host's own, and there is no environment to copy",
            "make a virtual environment, and start the program with its python",
        )
    return Source(shared, packages)


def _query(python: str, surroundings: Mapping[str, str]) -> dict[str, Any]:
    try:
        done = subprocess.run(
            [python, "-c", QUERY_SCRIPT], env=dict(surroundings), capture_output=True, timeout=QUERY_TIMEOUT
        )
        return json.loads(done.stdout)  # type: ignore[no-any-return]
    except (OSError, ValueError, subprocess.TimeoutExpired) as error:
        raise UsageError(f"`{python}` does not say where its environment is: {error}", "is it a Python?") from None


class _Directory(NamedTuple):
    """A folder to look into. `parts` are its names below the environment's folder; None where all is linked to."""

    path: str
    parts: tuple[str, ...] | None


SITE_PACKAGES_PARTS = ("lib", "python", "site-packages")


def list_items(what: Source, threads: Executor) -> list[Item]:
    """The copy's content, ordered by path. Raises OSError."""
    places = [_Directory(folder, SITE_PACKAGES_PARTS if folder in what.packages else ()) for folder in what.folders]
    found: list[Item] = []
    while places:
        looks = list(threads.map(lambda place: list(_scan(place, what)), places))
        places = [deeper for look in looks for _, deeper in look if deeper is not None]
        found += [item for look in looks for item, _ in look]
    return sorted(found)


def _scan(place: _Directory, what: Source) -> Iterator[tuple[Item, _Directory | None]]:
    """The items in a folder, each with itself where it is to be looked into."""
    with os.scandir(place.path) as entries:
        for entry in entries:
            about = entry.stat(follow_symlinks=False)
            parts = None if place.parts is None else (*place.parts, entry.name)
            copied = parts is not None and is_copied(parts, about, entry.path in what.packages)
            if entry.path in what.folders:
                continue  # it is looked at by itself
            if stat.S_ISLNK(about.st_mode):
                yield Item(entry.path, about.st_mode, target=_target(entry.path, what.folders)), None
            elif stat.S_ISDIR(about.st_mode) and any(is_below(folder, (entry.path,)) for folder in what.folders):
                yield Item(entry.path, about.st_mode), _Directory(entry.path, parts if copied else None)
            elif not copied:
                yield Item(entry.path, stat.S_IFLNK | 0o777, target=entry.path), None
            elif stat.S_ISDIR(about.st_mode):
                yield Item(entry.path, about.st_mode), _Directory(entry.path, parts)
            else:
                yield Item(entry.path, about.st_mode, about.st_size, int(about.st_mtime)), None


def is_copied(parts: tuple[str, ...], about: os.stat_result, on_path: bool) -> bool:
    """Is this copied, or linked to? `parts` is its path below the environment's folder. Pure."""
    regular = stat.S_ISREG(about.st_mode)
    match parts:
        case ("bin" | "lib" | "lib64" | "pyvenv.cfg",):
            return True
        case (_,):
            return False
        case ("bin", name):
            return regular and (name.startswith("python") or about.st_size <= MAX_SCRIPT_BYTES)
        case (_, name):
            return name.startswith("python") or (regular and ".so" in name)
        case (_, _, name) if name.endswith("-packages"):
            return on_path
        case (_, _, name) if name == "test" or name.startswith("config-"):
            return False  # a third of the standard library, and no training reads it
        case _:
            return regular or stat.S_ISDIR(about.st_mode)


def _target(path: str, folders: tuple[str, ...]) -> str:
    """Where this link leads in the copy: to the copy's own files where it has them."""
    whole = os.path.normpath(os.path.join(os.path.dirname(path), os.readlink(path)))
    return os.path.relpath(whole, os.path.dirname(path)) if is_below(whole, folders) else os.path.realpath(path)


def content_key(what: Source, found: Sequence[Item]) -> str:
    """The same for the same content, by names, sizes and times."""
    listed = [item for item in found if BYTECODE not in item.path and not item.path.endswith(BYTECODE.rstrip("/"))]
    return hashlib.sha256(json.dumps([what.folders, listed]).encode()).hexdigest()


# --- the archive ---------------------------------------------------------------------------------------------------


THREADS = 16
"""They ask the file system at the same time: a shared one answers each of them late."""
READ_AHEAD_FILES = 256
READ_AHEAD_MAX_BYTES = 1 << 20
"""So many files are read before it is their turn, if they have no more bytes than this."""
BLOCK = 1 << 20
TRIES = 3


class Archive(NamedTuple):
    """A packed environment. Unpacked it takes about as many bytes."""

    path: str
    sha256: str
    size: int
    folders: tuple[str, ...]


def ensure_archive(what: Source, place: Path) -> Archive:
    """The archive of this content in the folder `place`, made if it is not there yet. Raises TryAgain, OSError."""
    place.mkdir(mode=0o700, exist_ok=True)
    whose = hashlib.sha256(json.dumps(what.folders).encode()).hexdigest()[:8]
    with ThreadPoolExecutor(THREADS) as threads, tempfile.TemporaryDirectory(dir=place) as scratch:
        found = list_items(what, threads)
        for _ in range(TRIES):
            key = content_key(what, found)
            archive = place / f"{whose}-{key[:16]}.tar"
            with contextlib.suppress(OSError, IndexError):  # there is none
                digest = _digest_file(archive).read_text().split()[0]
                return Archive(str(archive), digest, archive.stat().st_size, what.folders)
            new = Path(scratch, "new")
            digest = _write(new, what, found, threads)
            found = list_items(what, threads)
            if content_key(what, found) == key:
                size = new.stat().st_size
                _publish(new, archive, digest, whose)
                return Archive(str(archive), digest, size, what.folders)
    raise TryAgain(
        f"{' or '.join(what.folders)} changes while it is packed", "wait until nothing is installed there any more"
    )


def _digest_file(archive: Path) -> Path:
    """The file with the archive's digest, as sha256sum writes it. With it the archive is complete."""
    return archive.with_suffix(".sha256")


def _publish(new: Path, archive: Path, digest: str, whose: str) -> None:
    """Put a new archive in the place of those that the environment had before."""
    for old in archive.parent.glob(f"{whose}-*"):
        old.unlink(missing_ok=True)
    os.replace(new, archive)
    write_atomic(_digest_file(archive), f"{digest}  {archive.name}\n", 0o600)


class _HashingWriter:
    """A file to be written, and the digest of what was."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file, self.digest = file, hashlib.sha256()

    def write(self, data: bytes) -> int:
        self.digest.update(data)
        return self._file.write(data)


def _write(path: Path, what: Source, found: Sequence[Item], threads: Executor) -> str:
    """Write the archive; gives its digest. The same content gives the same bytes."""
    with open(path, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        out = _HashingWriter(file)
        with tarfile.open(fileobj=out, mode="w|", bufsize=BLOCK, copybufsize=BLOCK) as archive:  # type: ignore[call-overload]
            _add(archive, Item(FOLDERS, stat.S_IFREG | 0o600), json.dumps(what.folders).encode())
            for item, data in _read_ahead(found, threads):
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
    header.mode, header.mtime = stat.S_IMODE(item.mode) | stat.S_IRUSR | stat.S_IWUSR, item.changed
    if stat.S_ISLNK(item.mode):
        header.type, header.linkname = tarfile.SYMTYPE, item.target
    elif stat.S_ISDIR(item.mode):
        header.type, header.mode = tarfile.DIRTYPE, header.mode | stat.S_IXUSR
    else:
        header.size = size
    return header


def _read_ahead(found: Iterable[Item], threads: Executor) -> Iterator[tuple[Item, bytes | None]]:
    """Each item with its content: none for links and folders, None for a file that is too large to be read ahead. What
    is gone by now is left out: where that matters, the environment has changed."""
    waiting: deque[tuple[Item, Future[bytes | None]]] = deque()
    for item in found:
        waiting.append((item, threads.submit(_read, item)))
        if len(waiting) > READ_AHEAD_FILES:
            yield from _ready(*waiting.popleft())
    for each in waiting:
        yield from _ready(*each)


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
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # takes away what is half done
    try:
        archive = ensure_archive(find_source(options.python, os.environ), options.into)
    except SlurmFTError as error:
        sys.exit(error.message)
    except OSError as error:
        sys.exit(f"{error.filename or options.into}: {error.strerror or error}")
    print(json.dumps(archive._asdict()))


if __name__ == "__main__":
    main()
