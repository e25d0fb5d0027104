"""Keeps downloads and builds under a hash of their inputs, so that checkouts can share them and none is stale."""

from __future__ import annotations

import fcntl
import hashlib
import shutil
from collections.abc import Callable
from pathlib import Path

import slurm_releases

FOLDER = slurm_releases.default_cache().with_name("rocm")


def entry(name: str, inputs: object, fill: Callable[[Path], None]) -> Path:
    """Returns the folder for these inputs. If it is missing, calls `fill` with an empty one."""
    digest = hashlib.sha256(repr(inputs).encode()).hexdigest()[:12]
    folder = FOLDER / f"{name}-{digest}"
    FOLDER.mkdir(parents=True, exist_ok=True)
    with open(FOLDER / f"{name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            partial = FOLDER / f"{name}.partial"
            shutil.rmtree(partial, ignore_errors=True)  # from an interrupted run
            partial.mkdir()
            fill(partial)
            partial.rename(folder)
    return folder
