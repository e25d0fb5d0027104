"""Tells a job that the user has submitted from one that continues an earlier job automatically."""

from __future__ import annotations

import secrets
from collections.abc import Collection

from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_json, write_json


def begin_submission(paths: RunPaths, job_id: str, continued_jobs: Collection[str]) -> None:
    """Records the job that starts. It keeps the submission's ID if the previous job is one of `continued_jobs`."""
    previous = _read(paths)
    continues = previous.get("job_id") in continued_jobs
    submission = previous["id"] if continues else secrets.token_hex(8)
    write_json(paths.submission, {"id": submission, "job_id": job_id}, sync=True)


def read_submission(paths: RunPaths) -> str:
    """Returns the ID of the current submission, or '' if no head has started."""
    return _read(paths).get("id", "")


def _read(paths: RunPaths) -> dict[str, str]:
    return read_json(paths.submission) if paths.submission.exists() else {}
