"""What the ranks record, one file for each rank. The programs import this file, so it must not import slurm-ft."""

from __future__ import annotations

import hashlib
import json
import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

LAST_STEP = "last-step"
"""The file that ends the training, at the first evaluation at or after the step that it contains."""
EVALUATION_STEPS = 10
GROUP_TIMEOUT = 150
"""Seconds after which torch gives up on a peer. Nothing else ends a start that hangs in `init_process_group`."""


class Record(NamedTuple):
    """An update, or with step 0 the start of a rank's program."""

    t: float
    attempt: int
    rank: int
    host: str = ""
    pid: int = 0
    step: int = 0
    weights: str = ""
    examples: str = ""


class Recorder:
    """A rank's side."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._rank = int(os.environ["RANK"])
        self._file = os.open(folder / f"rank-{self._rank}.jsonl", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._write(0, "", "")

    def update(self, step: int, parameters: Iterable[Any], examples: list[int]) -> None:
        digest = hashlib.sha256()
        for parameter in parameters:
            shard = parameter.to_local() if hasattr(parameter, "to_local") else parameter
            digest.update(shard.detach().to("cpu", copy=True).numpy().tobytes())
        self._write(step, digest.hexdigest()[:16], ",".join(map(str, examples)))

    def is_last(self, step: int) -> bool:
        """Ranks may differ in this answer, so they must combine it."""
        path = self._folder / LAST_STEP
        return path.exists() and step >= int(path.read_text() or 0)

    def _write(self, step: int, weights: str, examples: str) -> None:
        attempt = int(os.environ.get("SLURM_FT_ATTEMPT", 0))
        host = os.environ.get("SLURM_FT_HOST", "")
        record = Record(time.time(), attempt, self._rank, host, os.getpid(), step, weights, examples)
        os.write(self._file, f"{json.dumps(record)}\n".encode())  # one write, so that a kill cannot tear it


class Reader:
    """Follows the files of all ranks."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._positions: dict[Path, int] = {}
        self._records: list[Record] = []

    def read(self) -> list[Record]:
        """Returns all records so far. Those of one rank are in order."""
        for path in self._folder.glob("rank-*.jsonl"):
            with path.open("rb") as file:
                file.seek(self._positions.setdefault(path, 0))
                lines = [line for line in file if line.endswith(b"\n")]
            self._positions[path] += sum(map(len, lines))
            self._records += [Record(*json.loads(line)) for line in lines]
        return self._records
