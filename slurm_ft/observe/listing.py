"""The table and JSON of `slurm-ft list`."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from slurm_ft.observe import text
from slurm_ft.observe.jobs import array_id_of, with_queues
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.observe.liveness import holder, is_alive
from slurm_ft.observe.runs import all_runs, job_in_name, read
from slurm_ft.observe.status import (
    RunStatus,
    describe_missed,
    shown_state,
    total_elapsed,
    total_restarts,
    whole_run_json,
    with_jobs,
)
from slurm_ft.run_folder.paths import RunPaths

COLUMNS = ("NAME", "JOB", "STATE", "REPLICAS", "RESTARTS", "TRAIN_STEP", "STARTED", "ELAPSED", "FOLDER", "QUEUE")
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
    folders = [RunPaths(root) for root in all_runs(folder)]
    readings = [read(paths, now) for paths in folders]
    statuses = [(paths, _with_jobs(paths, reading.status)) for paths, reading in zip(folders, readings, strict=True)]
    return [
        ListedRun(paths.root, status, status.state(is_alive(paths, status, now)), reading.warnings)
        for paths, reading, status in zip(folders, readings, with_queues(statuses, now), strict=True)
    ]


def _with_jobs(paths: RunPaths, status: RunStatus) -> RunStatus:
    """Spares a run in its first job the reading of its event log, which is slow for a long list."""
    claim = holder(paths)
    is_first_job = claim is not None and claim.epoch == 1 and not status.is_shared
    return status if is_first_job else with_jobs(status, ledger_of(paths))


def lines(listed: list[ListedRun], now: float, header: bool = True) -> list[str]:
    return text.table(COLUMNS, [_cells(entry, now) for entry in listed], RIGHT, header)


def _cells(entry: ListedRun, now: float) -> list[str]:
    status = entry.status
    alive = entry.state != "DEAD"
    queued = status.queued
    return [
        entry.name,
        array_id_of(RunPaths(entry.folder), (queued or entry).job_id) or text.NOTHING,
        shown_state(status, alive),
        str(len(status.replicas)),
        str(total_restarts(status)),
        text.number(status.step, 0),
        _time(status.jobs[0].started if status.jobs else status.started),
        text.elapsed(total_elapsed(status, now, alive)),
        str(entry.folder),
        _queue_cell(status),
    ]


def _queue_cell(status: RunStatus) -> str:
    if job := status.queued:
        return f"{job.reason}, expected start {_time(job.expected_start, 'unknown')}"
    return describe_missed(status) or text.NOTHING


def _time(t: float | None, unknown: str = text.NOTHING) -> str:
    timestamp = text.iso(t)
    return unknown if timestamp is None else timestamp.partition(".")[0] + "Z"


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
        **whole_run_json(status, now, entry.state != "DEAD"),
    }
