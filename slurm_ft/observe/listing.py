"""The table and JSON of `slurm-ft list`."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from slurm_ft.observe import text
from slurm_ft.observe.liveness import is_alive
from slurm_ft.observe.runs import all_runs, job_in_name, read
from slurm_ft.observe.status import RunStatus
from slurm_ft.run_folder.paths import RunPaths

COLUMNS = ("NAME", "JOB", "STATE", "REPLICAS", "RESTARTS", "TRAIN_STEP", "STARTED", "ELAPSED")
RIGHT = ("REPLICAS", "RESTARTS", "TRAIN_STEP", "ELAPSED")


@dataclass(frozen=True)
class ListedRun:
    """One row of the list. `state` is the result of `RunStatus.state`."""

    folder: Path
    status: RunStatus
    state: str
    warnings: tuple[str, ...]

    @property
    def name(self) -> str:
        return self.status.name or self.folder.name

    @property
    def job_id(self) -> str:
        return self.status.job_id or job_in_name(self.folder)


def entries(folder: Path, now: float) -> list[ListedRun]:
    """Returns the runs in a directory, newest first. Runs with damaged files are included, with warnings."""
    listed = []
    for root in all_runs(folder):
        paths = RunPaths(root)
        reading = read(paths, now)
        alive = is_alive(paths, reading.status, now)
        listed.append(ListedRun(root, reading.status, reading.status.state(alive), reading.warnings))
    return listed


def lines(listed: list[ListedRun], now: float, header: bool = True) -> list[str]:
    return text.table(COLUMNS, [_cells(entry, now) for entry in listed], RIGHT, header)


def _cells(entry: ListedRun, now: float) -> list[str]:
    status = entry.status
    started = text.iso(status.started)
    return [
        entry.name,
        entry.job_id or text.NOTHING,
        entry.state,
        str(len(status.replicas)),
        str(status.restarts),
        text.number(status.step, 0),
        text.NOTHING if started is None else started.partition(".")[0] + "Z",
        text.elapsed(status.elapsed(now, entry.state != "DEAD")),
    ]


def to_json(listed: list[ListedRun], now: float) -> dict[str, Any]:
    """Returns the output of `slurm-ft list --json`, schema 1."""
    return {"schema": 1, "runs": [_json(entry, now) for entry in listed]}


def _json(entry: ListedRun, now: float) -> dict[str, Any]:
    status = entry.status
    return {
        "name": entry.name,
        "folder": str(entry.folder.absolute()),
        "job_id": entry.job_id,
        "state": entry.state.partition(":")[0],
        "exit_code": status.ended,
        "replicas": len(status.replicas),
        "restarts": status.restarts,
        "step": status.step,
        "started": text.iso(status.started),
        "elapsed": text.rounded(status.elapsed(now, entry.state != "DEAD")),
    }
