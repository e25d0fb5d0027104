"""Keeps a rig's downloads and builds under a hash of their inputs, so that checkouts share them and none is stale."""

from __future__ import annotations

import fcntl
import hashlib
import shutil
from collections.abc import Callable
from pathlib import Path

import slurm_releases


class Cache:
    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def entry(self, name: str, inputs: object, fill: Callable[[Path], None]) -> Path:
        """Returns the folder for these inputs. If it is missing, calls `fill` with an empty one."""
        digest = hashlib.sha256(repr(inputs).encode()).hexdigest()[:12]
        folder = self.folder / f"{name}-{digest}"
        self.folder.mkdir(parents=True, exist_ok=True)
        with open(self.folder / f"{name}.lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not folder.exists():
                partial = self.folder / f"{name}.partial"
                shutil.rmtree(partial, ignore_errors=True)  # from an interrupted run
                partial.mkdir()
                fill(partial)
                partial.rename(folder)
        return folder


ROCM = Cache(slurm_releases.default_cache().with_name("rocm"))
CUDA = Cache(slurm_releases.default_cache().with_name("cuda"))


def sources(folder: Path) -> list[bytes]:
    """Returns the source files below a folder, as an input of an entry."""
    return [path.read_bytes() for path in sorted(folder.rglob("*")) if path.suffix in (".cpp", ".h", ".py")]
