"""Tells a job that the user has submitted from one that continues an earlier job automatically."""

from __future__ import annotations

import os
import secrets
import shutil
import time
from collections.abc import Collection

from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import private
from slurm_ft.util.files import read_json, write_json


def begin_submission(paths: RunPaths, job_id: str, continued_jobs: Collection[str]) -> None:
    """Records the job that starts. It keeps the submission's ID if the previous job is one of `continued_jobs`."""
    previous = _read(paths)
    continues = previous.get("job_id") in continued_jobs
    submission = previous["id"] if continues else secrets.token_hex(8)
    if continues:
        _record_prologue(paths)
    else:
        _unpin_files(paths)
    write_json(paths.submission, {"id": submission, "job_id": job_id}, sync=True)


def _record_prologue(paths: RunPaths) -> None:
    """Records for how long the job's script has run so far. What it has written is no edit (train/world/pins.py)."""
    job_start = os.environ.get("SLURM_JOB_START_TIME", "")  # since Slurm 23.02
    file = paths.pinned / "prologues" / job_start
    if job_start.isdecimal() and not file.exists():
        private.make_folder(file.parent)
        private.write(file, str(time.time() - int(job_start)))


def _unpin_files(paths: RunPaths) -> None:
    """Lets the new submission read the user's files as they are now (train/world/pins.py)."""
    if paths.pinned.exists():  # renamed first, because NFS cannot delete a file that a dying rank has open
        paths.pinned.rename(paths.pinned.with_name(f"unpinned.{secrets.token_hex(4)}"))
    for folder in paths.secret.glob("unpinned.*"):
        shutil.rmtree(folder, ignore_errors=True)
    paths.pinned.mkdir(mode=0o700, parents=True)
    (paths.pinned / "started").touch(mode=0o600)


def read_submission(paths: RunPaths) -> str:
    """Returns the ID of the current submission, or '' if no head has started."""
    return _read(paths).get("id", "")


def _read(paths: RunPaths) -> dict[str, str]:
    return read_json(paths.submission) if paths.submission.exists() else {}
