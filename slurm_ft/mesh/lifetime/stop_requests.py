"""Asks the controller of a training mesh to save and stop. Unlike `slurm-ft stop`, this leaves a requeue possible."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable

from slurm_ft.errors import RunFolderError
from slurm_ft.run_folder import job_record, lease
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup
from slurm_ft.util.files import write_json

CLIENT_IS_GONE = "the mesh's program has died or is unreachable"
HEADLESS_TIMEOUT = 120.0
"""Seconds to wait for a run that has no head. Its failover may need several tries."""


def request_stop(files: RunPaths, code: int, why: str) -> bool:
    """Writes a stop request, and returns whether that has worked.

    `files` is from `RunPaths.mesh_files`, and gone once the mesh has ended.
    """
    with contextlib.suppress(OSError, RunFolderError):
        write_json(files.stop, {"code": code, "why": why})
        return True
    return False


def stop_meshes_of_job(code: int, why: str) -> list[RunPaths]:
    """Asks all training meshes of this process's job to stop, and returns their run folders."""
    job_id = os.environ["SLURM_JOB_ID"]
    record = job_record.find(job_id, os.environ)
    if record is None:
        return []
    asked = []
    for stage in record.stages:
        paths = RunPaths(stage.folder)
        if stop_mesh_in(paths, job_id, code, why):
            asked.append(paths)
    return asked


def stop_mesh_in(paths: RunPaths, job_id: str, code: int, why: str) -> bool:
    """Asks the job's training mesh in this run folder to stop. Returns whether there is one."""
    claim = lease.newest_if_readable(paths.lease)
    is_running = claim is not None and claim.ended is None and claim.job_id == job_id
    if not is_running:
        return False
    folders = list(lookup.glob(paths.secret, "mesh-*"))
    for folder in folders:
        request_stop(RunPaths(folder), code, why)
    return bool(folders)


def await_ends(runs: Iterable[RunPaths]) -> None:
    """Waits until each run has ended, or has been without a head for too long."""
    for paths in runs:
        lease.wait_for_end(paths.lease, HEADLESS_TIMEOUT, lease.RENEW)
