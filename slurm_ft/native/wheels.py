"""Finds the NCCL or RCCL that pip installs with torch, which is not on the loader's path."""

from __future__ import annotations

import contextlib
import ctypes
from pathlib import Path

from slurm_ft.util.own_python import user_path

PATTERNS = {
    "cuda": ("nvidia/*/lib/libnccl.so.2", "torch/lib/libnccl.so*"),
    "rocm": ("torch/lib/librccl.so*", "_rocm_sdk_*/lib/librccl.so*"),
}


def load_collectives(platform: str) -> bool:
    """Loads the library, with the HIP runtime that RCCL links to. Returns whether there is one."""
    for directory in user_path():
        for pattern in PATTERNS.get(platform, ()):
            for path in sorted(Path(directory).glob(pattern)):
                with contextlib.suppress(OSError):
                    ctypes.CDLL(str(path))
                    return True
    return False
