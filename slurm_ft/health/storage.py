from __future__ import annotations

import contextlib
import os
from pathlib import Path

from slurm_ft.health.node import GIB, MIB

MIN_FREE_BYTES = GIB
MIN_FREE_INODES = 1000


def nearest_existing(folder: Path) -> Path:
    """The folder, or the nearest one above it that is there: a run makes its own."""
    return next((place for place in (folder, *folder.parents) if place.is_dir()), folder)


def folder_faults(folder: str, word: str) -> list[str]:
    """A folder that cannot be written, or has no room. A quota shows only in that the test file cannot be written."""
    place = nearest_existing(Path(folder))
    token = place / f".slurm-ft-check-{os.uname().nodename}-{os.getpid()}"
    try:
        token.write_bytes(os.urandom(4096))
        with open(token, "rb") as file:
            os.fsync(file.fileno())
        about = os.statvfs(place)
    except OSError as error:
        return [f"the {word} folder {folder} cannot be written: {error.strerror}"]
    finally:
        with contextlib.suppress(OSError):
            token.unlink()
    faults = []
    if (free := about.f_bavail * about.f_frsize) < MIN_FREE_BYTES:
        faults.append(
            f"the {word} folder {folder} has room for {free / MIB:.0f} MiB, and {MIN_FREE_BYTES / MIB:.0f} are needed"
        )
    if about.f_files and about.f_favail < MIN_FREE_INODES:
        faults.append(
            f"the {word} folder {folder} has room for {about.f_favail} more files, and {MIN_FREE_INODES} are needed"
        )
    return faults
