"""The files through which the tasks and the head of a submitit job communicate."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from submitit.core.utils import JobPaths

from slurm_ft.util.coherence import current_stat

NO_OUTCOME = "has not produced any output"
"""The phrase in submitit's error for a task that ended with neither a result nor an exception."""


def run_folder(folder: str | Path, job_id: str) -> Path:
    """Returns the run folder of a submitit job."""
    return Path(JobPaths(folder, job_id=job_id).folder, f"{job_id}_run")


def torchft_marker(run: str | Path) -> Path:
    """Returns the file that marks a job's function as using torchft. It survives deletion of the run folder."""
    return Path(f"{run}.torchft")


def retry_folder(run: str | Path, replica: int, submitted: Path) -> Path:
    """Returns the folder with the calls that a replica retries in place of the pickle `submitted`.

    submitit replaces that pickle when it requeues the job. The name then changes, which outdates those calls.
    """
    return Path(run, "retries", f"{replica}-{current_stat(submitted).st_mtime_ns}")


@dataclass(frozen=True)
class RequeueTerms:
    """What submitit's rules need to know of a call. Task 0 records it, because only a task can load the pickle."""

    has_checkpoint: bool
    timeouts_left: int


def terms_file(run: str | Path, submitted: Path) -> Path:
    """Returns the file with the `RequeueTerms` of the pickle `submitted`. Task 0 deletes it to refuse a requeue."""
    return retry_folder(run, 0, submitted) / "terms.json"


def attempt_result(result: Path) -> Path:
    """Returns the file that holds an attempt's outcome until that is known to be final."""
    return result.with_name(f"{result.name}.attempt")


def requeue_marker(outcome: Path) -> Path:
    """Returns the file with which an interrupted task requests a requeue of its job."""
    return outcome.with_suffix(".again")
