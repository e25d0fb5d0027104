"""The table and JSON of `slurm-ft list`."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from slurm_ft.observe import text
from slurm_ft.observe.liveness import is_alive
from slurm_ft.observe.runs import all_runs, job_in_name, read
from slurm_ft.observe.status import Snapshot
from slurm_ft.run_folder.paths import RunPaths

COLUMNS = ("NAME", "JOB", "STATE", "REPLICAS", "RESTARTS", "TRAIN_STEP", "STARTED", "ELAPSED")
RIGHT = ("REPLICAS", "RESTARTS", "TRAIN_STEP", "ELAPSED")


@dataclass(frozen=True)
class ListedRun:
    """One row of the list. `state` is the result of `Snapshot.state`."""

    folder: Path
    snapshot: Snapshot
    state: str
    warnings: tuple[str, ...]

    @property
    def name(self) -> str:
        return self.snapshot.name or self.folder.name

    @property
    def job_id(self) -> str:
        return self.snapshot.job_id or job_in_name(self.folder)


def entries(folder: Path, now: float) -> list[ListedRun]:
    """Returns the runs in a directory, newest first. Runs with damaged files are included, with warnings."""
    listed = []
    for root in all_runs(folder):
        paths = RunPaths(root)
        reading = read(paths, now)
        alive = is_alive(paths, reading.snapshot, now)
        listed.append(ListedRun(root, reading.snapshot, reading.snapshot.state(alive), reading.warnings))
    return listed


def lines(listed: list[ListedRun], now: float, header: bool = True) -> list[str]:
    return text.table(COLUMNS, [_cells(entry, now) for entry in listed], RIGHT, header)


def _cells(entry: ListedRun, now: float) -> list[str]:
    snapshot = entry.snapshot
    started = text.iso(snapshot.started)
    return [
        entry.name,
        entry.job_id or text.NOTHING,
        entry.state,
        str(len(snapshot.replicas)),
        str(snapshot.restarts),
        text.number(snapshot.step, 0),
        text.NOTHING if started is None else started.partition(".")[0] + "Z",
        text.elapsed(snapshot.elapsed(now, entry.state != "DEAD")),
    ]


def to_json(listed: list[ListedRun], now: float) -> dict[str, Any]:
    """Returns the output of `slurm-ft list --json`, schema 1."""
    return {"schema": 1, "runs": [_json(entry, now) for entry in listed]}


def _json(entry: ListedRun, now: float) -> dict[str, Any]:
    snapshot = entry.snapshot
    return {
        "name": entry.name,
        "folder": str(entry.folder.absolute()),
        "job_id": entry.job_id,
        "state": entry.state.partition(":")[0],
        "exit_code": snapshot.ended,
        "replicas": len(snapshot.replicas),
        "restarts": snapshot.restarts,
        "step": snapshot.step,
        "started": text.iso(snapshot.started),
        "elapsed": text.rounded(snapshot.elapsed(now, entry.state != "DEAD")),
    }
