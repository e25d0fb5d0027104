"""Records and directories for the tests."""

import os
import time
from pathlib import Path

import pytest

from slurm_ft.node_records import store
from slurm_ft.node_records.record import DAY, Cause, NodeFailure, Record

YESTERDAY = (int(time.time()) // DAY - 1) * DAY
HOUR = 3600
ALICE, BOB, MALLORY = 20_001, 20_002, 20_003
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can create files of other users")


def record(nodes="a,b,c", failed="", hours=1.0, start=YESTERDAY, run=1, cause=Cause.GPU_ERROR) -> Record:
    """A job on 8-GPU nodes, in which each of the nodes `failed` cost one node half an hour."""
    seconds = round(hours * HOUR)
    failures = tuple(NodeFailure(node, cause, 1, start, HOUR // 2) for node in failed.split())
    return Record(f"{run:016x}", str(run), start, start + seconds, 8, {tuple(nodes.split(",")): seconds}, failures)


def plant(directory: Path, user: int, item: Record, text: str | None = None) -> Path:
    """Stores a record as `user` would."""
    path = directory / str(user) / store.relative_path(item.run, item)
    for folder in (path.parent.parent, path.parent):
        folder.mkdir(0o755, exist_ok=True)
        os.chown(folder, user, -1)
    path.write_text(item.to_text() if text is None else text)
    path.chmod(0o644)
    os.chown(path, user, -1)
    return path
