"""Finds the NCCL or RCCL that pip installs with torch, which is not on the loader's path."""

from __future__ import annotations

import contextlib
import ctypes
import os
from pathlib import Path

from slurm_ft.util.own_python import user_path

PATTERNS = {
    "cuda": ("nvidia/*/lib/libnccl.so.2", "torch/lib/libnccl.so*"),
    "rocm": ("torch/lib/librccl.so*", "_rocm_sdk_*/lib/librccl.so*"),
}
SONAMES = {"cuda": "libnccl.so.2", "rocm": "librccl.so.1"}


def load_collectives(platform: str) -> None:
    """Loads the library, with the HIP runtime that RCCL links to, unless the process has a copy already."""
    if platform not in SONAMES:
        return
    with contextlib.suppress(OSError):
        ctypes.CDLL(SONAMES[platform], os.RTLD_NOLOAD)
        return
    for directory in user_path():
        for pattern in PATTERNS[platform]:
            for path in sorted(Path(directory).glob(pattern)):
                with contextlib.suppress(OSError):
                    ctypes.CDLL(str(path))
                    return
