"""Keeps the caches of Inductor, Triton and MIOpen across restarts, nodes and jobs.

These libraries rely on file locks and SQLite, which fail on many shared file systems. So ranks use a node-local
directory, and the run folder only holds archives of it that are replaced atomically. There is one archive for each node
index, because pipeline stages compile different kernels. The directory has the same path on all nodes, because cache
entries contain absolute paths. Errors only cost a compilation, and are logged.

The ranks of a node share Inductor's and Triton's caches, while each local rank has its own MIOpen cache. Archives are
written some seconds after the first training step, and again when entries have been added. A new agent unpacks its
archive while the program's imports load.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shutil
import stat
import sys
import time
import zipfile
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property, partial
from pathlib import Path

from slurm_ft.core.spec import RunSpec
from slurm_ft.keeper.address import make_private_directory
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings import config
from slurm_ft.util import lookup, secrets
from slurm_ft.util.coherence import open_shared
from slurm_ft.util.io_thread import IOThread

INDUCTOR = "TORCHINDUCTOR_CACHE_DIR"
PUBLISHERS = 2
"""The number of replicas that write archives. All replicas compile the same kernels."""
MAX_BYTES = 4 << 30
MIN_INTERVAL = 1.0
MAX_INTERVAL = 600.0
"""Seconds between checks for new entries. Most appear in the first training step."""
EXPIRY = 3 * 86400.0
"""Seconds after which the node-local directory of another run counts as abandoned."""

Listing = dict[str, tuple[int, int]]
"""The size and modification time of each file, by relative path."""


def node_cache(paths: RunPaths, spec: RunSpec, index: int, environ: Mapping[str, str]) -> CompileCache | None:
    """Creates the cache of the node with this index in its replica. Returns None if it is disabled or has no place."""
    roots = config.expand_path(spec.host.scratch, environ), "/tmp"  # containers mount both; TMPDIR differs between jobs
    run = hashlib.sha256(os.fsencode(paths.root)).hexdigest()[:16]
    for root in filter(os.path.isabs, roots if spec.replica.compile_cache else ()):
        with contextlib.suppress(OSError):
            os.makedirs(root, exist_ok=True)
            if not os.statvfs(root).f_flag & os.ST_NOEXEC:
                folder = Path(root, f"slurm-ft-cache-{os.getuid()}", run)
                make_private_directory(folder)  # ranks load code from it
                return CompileCache(folder, paths.compile_caches / f"{index}.zip")
    return None


class CompileCache:
    """A node's cache directory, and its archive in the run folder."""

    def __init__(self, folder: Path, archive: Path) -> None:
        self.folder = folder
        self._archive = archive
        self._previous: Listing = {}
        self._archived: dict[str, int] = {}  # the sizes of the files in the archive

    def variables(self, local_rank: int, environ: Mapping[str, str]) -> dict[str, str]:
        """Returns defaults for a rank whose other variables are `environ`."""
        miopen = str(self.folder / "miopen" / str(local_rank))  # ranks must not share its databases
        variables = {"MIOPEN_USER_DB_PATH": miopen, "MIOPEN_CUSTOM_CACHE_DIR": miopen}
        if INDUCTOR not in environ:  # otherwise Inductor keeps Triton's cache in the user's directory
            variables |= {INDUCTOR: str(self.folder / "inductor"), "TRITON_CACHE_DIR": str(self.folder / "triton")}
        return variables

    async def restore(self, timeout: float) -> None:
        """Adds the archive's files that this node lacks. After `timeout` seconds, that continues in the background."""
        await asyncio.wait([asyncio.ensure_future(self._run(self.unpack))], timeout=timeout)

    async def keep_published(self, replica: int, trained: Callable[[], bool]) -> None:
        """Archives new entries until cancelled. Only a cache with which the ranks have `trained` is passed on."""
        await self._run(self._prune)
        interval = MIN_INTERVAL
        while True:
            await asyncio.sleep(interval)
            await self._run(partial(self._refresh, replica < PUBLISHERS and trained()))
            interval = min(1.5 * interval, MAX_INTERVAL) if trained() else MIN_INTERVAL

    @cached_property
    def _files(self) -> IOThread:
        return IOThread("compile cache")

    async def _run(self, operation: Callable[[], None]) -> None:
        try:
            await self._files.do(operation)
        except Exception as error:  # a damaged archive may raise almost anything
            print(f"slurm-ft agent: compile cache {self._archive}: {error}", file=sys.stderr)

    def _refresh(self, publish: bool) -> None:
        with contextlib.suppress(OSError):
            os.utime(self.folder)  # so that other runs do not prune it
        if publish:
            self.pack()

    def _prune(self) -> None:
        self._refresh(publish=False)
        for other in self.folder.parent.iterdir():
            with contextlib.suppress(OSError):
                if time.time() - other.stat().st_mtime > EXPIRY:
                    shutil.rmtree(other)

    def unpack(self) -> None:
        """Extracts the missing files, each atomically and after verifying its checksum."""
        if not lookup.exists(self._archive):
            return
        with open(self._archive, "rb", opener=open_shared) as file, zipfile.ZipFile(file) as archive:
            for entry in archive.infolist():
                target = Path(os.path.normpath(self.folder / entry.filename))
                if target.is_relative_to(self.folder) and not lookup.exists(target):
                    with _temporary(target) as temporary:
                        temporary.write_bytes(archive.read(entry))
                        temporary.replace(target)
            self._archived = {entry.filename: entry.file_size for entry in archive.infolist()}

    def pack(self) -> None:
        """Replaces the archive if there are new entries, and nothing has been written since the previous call."""
        previous = self._previous
        self._previous = self._list()
        sizes = {name: size for name, (size, _) in previous.items()}
        if previous != self._previous or sizes.items() <= self._archived.items() or sum(sizes.values()) > MAX_BYTES:
            return
        with _temporary(self._archive) as temporary:
            with zipfile.ZipFile(temporary, "w", strict_timestamps=False) as archive:
                for name in sizes:
                    archive.write(self.folder / name, name)
            if self._list() == previous:
                temporary.replace(self._archive)
                self._archived = sizes

    def _list(self) -> Listing:
        listing = {}
        for path in lookup.glob(self.folder, "**/*"):
            with contextlib.suppress(FileNotFoundError):
                info = path.lstat()
                if stat.S_ISREG(info.st_mode) and not path.name.endswith(("lock", ".tmp")):
                    listing[str(path.relative_to(self.folder))] = info.st_size, info.st_mtime_ns
        return listing


@contextlib.contextmanager
def _temporary(target: Path) -> Iterator[Path]:
    """Yields an unused path beside `target`, and deletes it unless it has been renamed."""
    target.parent.mkdir(parents=True, exist_ok=True)
    temporary = target.with_name(f".{secrets.token_hex(8)}.tmp")
    try:
        yield temporary
    finally:
        temporary.unlink(missing_ok=True)
