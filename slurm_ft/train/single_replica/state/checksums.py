"""The checksums of snapshots and of just-in-time checkpoints.

The checksum is xxh3 if xxhash is installed, and otherwise CRC-32 (about 9 and 1 GB/s on one core). It is stored with
the name of its algorithm.
"""

from __future__ import annotations

import importlib.util
import zlib

KINDS = ("xxh3", "crc32")
DEFAULT_KIND = "xxh3" if importlib.util.find_spec("xxhash") else "crc32"


class RunningChecksum:
    """Raises KeyError or ImportError if the algorithm `kind` is unavailable."""

    def __init__(self, kind: str = DEFAULT_KIND) -> None:
        self._kind = kind
        self._crc = 0
        if kind not in KINDS:
            raise KeyError(kind)
        self._xxh3 = importlib.import_module("xxhash").xxh3_64() if kind == "xxh3" else None

    def update(self, data: memoryview) -> None:
        if self._xxh3 is None:
            self._crc = zlib.crc32(data, self._crc)
        else:
            self._xxh3.update(data)

    def result(self) -> str:
        return f"{self._kind}:{f'{self._crc:08x}' if self._xxh3 is None else self._xxh3.hexdigest()}"


def checksum(data: memoryview, kind: str = DEFAULT_KIND) -> str:
    running = RunningChecksum(kind)
    running.update(data)
    return running.result()


def verify_checksum(data: memoryview, expected: str) -> bool:
    """Returns whether the checksum matches. False if its algorithm is unavailable."""
    kind = expected.partition(":")[0]
    try:
        return checksum(data, kind) == expected
    except (KeyError, ImportError):
        return False
