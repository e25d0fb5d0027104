"""Removes the files that dead ranks have left in /dev/shm, where they would fill the node's memory.

Killing a rank's process group also kills the helpers that would do so: torch_shm_manager and Python's resource tracker.
A file counts as a rank's only with proof: `multiprocessing` has created it in the rank, a library has named it after
the PID of the rank or of a worker, or it is one of NCCL's and the rank has mapped it. Anything else stays, such as a
data set that the job has staged there. So does a file that any process still maps.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from slurm_ft.run_folder.holdings import RankHoldings
from slurm_ft.util import procfs

SHM = "/dev/shm"
EXIT_TIMEOUT = 2.0
POLL_INTERVAL = 0.02
NAMED_AFTER_CREATOR = re.compile(r"(?:torch_|sem\.loky-)(\d+)[_-]")
"""torch's shared tensors and joblib's semaphores. The number is a PID."""
NCCL_SEGMENT = re.compile(r"[nr]ccl-[A-Za-z0-9]{6}")
"""The names that NCCL and RCCL get from mkstemp(). Only the ranks of one communicator map such a file."""


class SharedMemory:
    """Tracks the files of one node's ranks. Paths come with inodes, because a name may be used again."""

    def __init__(self, proc: Path = procfs.ROOT) -> None:
        self._proc = proc
        self._owned: dict[str, int] = {}

    def scan(self, pids: Iterable[int]) -> None:
        """Adds NCCL's files of these living processes."""
        for pid in pids:
            for path, inode in self._mapped(pid).items():
                if NCCL_SEGMENT.fullmatch(os.path.basename(path)):
                    self._owned[path] = inode

    def add_holdings(self, holdings: RankHoldings) -> None:
        """Adds the files of a rank that has died on this node."""
        if self._files_of(holdings, holdings.pids):
            self._owned |= self._files_of(holdings, self._wait_for_exit(holdings.pids))

    def _files_of(self, holdings: RankHoldings, creators: set[int]) -> dict[str, int]:
        files = {}
        for path, inode in _list_files().items():
            name = os.path.basename(path)
            creator = NAMED_AFTER_CREATOR.match(name)
            if name in holdings.segments or (creator and int(creator[1]) in creators):
                files[path] = inode
        return files

    def _wait_for_exit(self, pids: set[int]) -> set[int]:
        """Returns those that have exited. Workers die a moment after their rank; a PID that stays has a new owner."""
        deadline = time.monotonic() + EXIT_TIMEOUT
        living = pids
        is_running = partial(procfs.is_running, proc=self._proc)
        while (living := set(filter(is_running, living))) and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL)
        return pids - living

    def remove(self) -> list[str]:
        """Removes the ranks' files that are no longer mapped. Returns their paths."""
        in_use = {path for pid in procfs.pids(self._proc) for path in self._mapped(pid)} if self._owned else set()
        removed = []
        for path in sorted(self._owned.keys() - in_use):
            inode = self._owned.pop(path)
            with contextlib.suppress(OSError):
                status = os.lstat(path)
                if status.st_uid == os.getuid() and status.st_ino == inode:
                    os.unlink(path)
                    removed.append(path)
        return removed

    def _mapped(self, pid: int) -> dict[str, int]:
        try:
            files = procfs.mapped_files(pid, self._proc)
        except OSError:
            return {}
        return {path: inode for path, inode in files.items() if os.path.dirname(path) == SHM}


def _list_files() -> dict[str, int]:
    with contextlib.suppress(OSError), os.scandir(SHM) as entries:
        return {entry.path: entry.inode() for entry in entries}
    return {}
