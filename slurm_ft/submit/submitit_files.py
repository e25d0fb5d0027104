"""What a task of a self-repairing job sees through `submitit.JobEnvironment`."""

from __future__ import annotations

from pathlib import Path

from submitit.core.utils import JobPaths

NO_OUTCOME = "has not produced any output"
"""submitit's words for a task that ended without a result and without an exception."""


def run_folder(folder: str | Path, job_id: str) -> Path:
    """The run folder of a job."""
    return Path(JobPaths(folder, job_id=job_id).folder, f"{job_id}_run")


def torchft_marker(run: str | Path) -> Path:
    """The mark of a run whose function has joined a Lighthouse. It outlives the run folder."""
    return Path(f"{run}.torchft")


def attempt_result(result: Path) -> Path:
    """Where a task puts the outcome of an attempt, until it is known to be final."""
    return result.with_name(f"{result.name}.attempt")


def requeue_marker(outcome: Path) -> Path:
    """The mark of an attempt that was interrupted, and whose job is to come back."""
    return outcome.with_suffix(".again")
