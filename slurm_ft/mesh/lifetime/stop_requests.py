"""Asks the controller of a training mesh to save and stop. Unlike `slurm-ft stop`, this leaves a requeue possible."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path

from slurm_ft.errors import RunFolderError
from slurm_ft.run_folder import job_record, lease
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import write_json

CLIENT_IS_GONE = "the mesh's program has died or is unreachable"
HEADLESS_TIMEOUT = 120.0
"""Seconds to wait for a run that has no head. Its failover may need several tries."""


def request_stop(files: RunPaths, code: int, why: str) -> bool:
    """Returns whether it was written. `files` is from `RunPaths.mesh_files`, and gone once the mesh has ended."""
    with contextlib.suppress(OSError, RunFolderError):
        write_json(files.stop, {"code": code, "why": why})
        return True
    return False


def stop_meshes_of_job(code: int, why: str) -> list[RunPaths]:
    """Returns the runs of this process's job that were asked."""
    record = job_record.find(os.environ["SLURM_JOB_ID"], os.environ)
    folders = [stage.folder for stage in record.stages] if record else []
    return [paths for paths in map(RunPaths, folders) if stop_mesh_in(paths, os.environ["SLURM_JOB_ID"], code, why)]


def stop_mesh_in(paths: RunPaths, job_id: str, code: int, why: str) -> bool:
    """Returns whether the job has a training mesh in this run folder."""
    claim = lease.newest_if_readable(paths.lease)
    is_running = claim is not None and claim.ended is None and claim.job_id == job_id
    folders: list[Path] = list(paths.secret.glob("mesh-*")) if is_running else []
    for folder in folders:
        request_stop(RunPaths(folder), code, why)
    return bool(folders)


def await_ends(runs: Iterable[RunPaths]) -> None:
    for paths in runs:
        lease.wait_for_end(paths.lease, HEADLESS_TIMEOUT, lease.RENEW)
