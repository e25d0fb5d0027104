"""Records what the processes of a rank hold that outlives SIGKILL: lock files and shared memory.

Each rank of each attempt appends JSON lines to its own file. train/runtime/stopping/holdings.py writes them, and
agent/leftovers.py cleans up after them. They are in the run folder, because a lock must go even if its node is lost.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import NamedTuple

from slurm_ft.util import lookup
from slurm_ft.util.json_lines import read_lines

FOLDER = "holdings"


class LockFile(NamedTuple):
    """`created` is the file's first mtime. With the inode, it tells the file from a later one of the same name."""

    path: str
    inode: int
    created: float


class RankHoldings:
    """What one rank has not released. `segments` are names in /dev/shm, and `pids` includes the rank's workers."""

    def __init__(self, file: Path, host: str) -> None:
        self.file = file
        self.host = host
        self.pids: set[int] = set()
        self.locks: dict[str, LockFile] = {}
        self.segments: set[str] = set()


def holdings_file(run: str, replica: str, attempt: str, rank: str, host: str) -> Path:
    return Path(run, FOLDER, replica, f"{attempt}.{rank}.{host}")


def read_holdings(run: str, replica: int, before: int) -> list[RankHoldings]:
    """Returns the holdings of a replica's attempts before the attempt `before`."""
    found = []
    for file in lookup.glob(Path(run, FOLDER, str(replica)), "*"):
        with contextlib.suppress(OSError, ValueError, TypeError):  # another agent has deleted it, or it is not ours
            attempt, _, host = file.name.split(".", 2)
            if int(attempt) < before:
                found.append(_replay(RankHoldings(file, host)))
    return found


def _replay(holdings: RankHoldings) -> RankHoldings:
    for line in read_lines(holdings.file):
        if "pid" in line:
            holdings.pids.add(int(line["pid"]))
        elif "lock" in line:
            lock = LockFile(*line["lock"])
            holdings.locks[lock.path] = lock
        elif "unlock" in line:
            holdings.locks.pop(line["unlock"], None)
        elif "segment" in line:
            holdings.segments.add(line["segment"])
        elif "released_segment" in line:
            holdings.segments.discard(line["released_segment"])
    return holdings
