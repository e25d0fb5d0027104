"""Checks that directories are writable and have free space."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from slurm_ft.health.node import GIB, MIB
from slurm_ft.util.capacity import nearest_existing

MIN_FREE_BYTES = GIB
MIN_FREE_INODES = 1000


def folder_faults(folder: str, label: str) -> list[str]:
    """Reports a directory that is not writable or is low on space or inodes. An exceeded quota shows up as a failed
    write. `label` names the directory in messages."""
    path = nearest_existing(Path(folder))
    test_file = path / f".slurm-ft-check-{os.uname().nodename}-{os.getpid()}"
    try:
        test_file.write_bytes(os.urandom(4096))
        with open(test_file, "rb") as file:
            os.fsync(file.fileno())
        usage = os.statvfs(path)
    except OSError as error:
        return [f"the {label} folder {folder} cannot be written: {error.strerror}"]
    finally:
        with contextlib.suppress(OSError):
            test_file.unlink()
    faults = []
    if (free := usage.f_bavail * usage.f_frsize) < MIN_FREE_BYTES:
        faults.append(
            f"the {label} folder {folder} has {free / MIB:.0f} MiB free, but needs {MIN_FREE_BYTES / MIB:.0f} MiB"
        )
    if usage.f_files and usage.f_favail < MIN_FREE_INODES:
        faults.append(f"the {label} folder {folder} has {usage.f_favail} free inodes, but needs {MIN_FREE_INODES}")
    return faults
