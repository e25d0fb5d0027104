"""Mounts a file system with a limited bandwidth (slow_storage.c), and counts the bytes that are read from it."""

from __future__ import annotations

import os
import signal
import struct
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from slurm_ft.errors import LaunchError
from slurm_ft.util.processes import die_with_parent

SOURCE = Path(__file__).with_name("slow_storage.c")
COUNTERS = struct.Struct("QQ")
HINT = "it needs a C compiler, access to /dev/fuse, and `apt-get install libfuse3-dev fuse3`"


@dataclass(frozen=True)
class Storage:
    path: Path
    counters: Path

    def bytes_read(self) -> int:
        return int(COUNTERS.unpack(self.counters.read_bytes())[0])


@contextmanager
def mounted(folder: Path, bytes_per_second: float) -> Iterator[Storage]:
    """Mounts the storage below `folder`. Raises LaunchError if this machine cannot."""
    storage = Storage(folder / "storage", folder / "counters")
    program = folder / "slow_storage"
    disk = folder / "disk"
    disk.mkdir()
    storage.path.mkdir()
    storage.counters.write_bytes(bytes(COUNTERS.size))
    try:
        subprocess.run(["cc", "-O2", "-o", program, SOURCE, "-lfuse3", "-lpthread"], check=True)
    except (OSError, subprocess.CalledProcessError):
        raise LaunchError("cannot build the throttled storage", hint=HINT) from None
    server = subprocess.Popen(
        [program, disk, str(bytes_per_second), storage.counters, storage.path],
        start_new_session=True,  # it must outlast the runs after Ctrl-C
        preexec_fn=die_with_parent(os.getpid(), signal.SIGTERM),
    )
    try:
        while not storage.path.is_mount():
            if server.poll() is not None:
                raise LaunchError("cannot mount the throttled storage", hint=HINT)
            time.sleep(0.02)
        yield storage
    finally:
        server.terminate()
        server.wait()
