"""Runs sbatch and interprets its output."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping, Sequence

import click

from slurm_ft.errors import LaunchError, SlurmFTError, TryAgain, UsageError
from slurm_ft.slurm.client import SlurmClient, SubmittedJob

ERROR_PREFIXES = re.compile(r"sbatch: (?:error|fatal):|allocation failure:|Batch job submission failed:")


def run_sbatch(
    argv: Sequence[str], script: str | None = None, environ: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    return subprocess.run(argv, input=script, env=environ, capture_output=True, text=True, errors="replace")


def rejection_reason(result: subprocess.CompletedProcess[str]) -> str | None:
    """Returns sbatch's error as one line, or None if it accepted the job."""
    if not result.returncode:
        return None
    return strip_error_prefixes(result.stderr) or f"sbatch exited with code {result.returncode}"


def strip_error_prefixes(stderr: str) -> str:
    """Joins sbatch's error lines, without prefixes such as `sbatch: error:`."""
    return " ".join(ERROR_PREFIXES.sub("", stderr).split())


def _submission_candidates(text: str) -> list[SubmittedJob]:
    """Returns the jobs that sbatch's output may name, in order. A site's wrapper can print other numbers too."""
    for pattern in (r"Submitted batch job ([0-9]+)(?: on cluster (\S+))?", r"([0-9]+)(?:;(\S+))?"):
        matches = (re.fullmatch(pattern, line.strip()) for line in text.splitlines())
        jobs = [SubmittedJob(match[1], match[2] or "") for match in matches if match]
        if jobs:
            return list(dict.fromkeys(jobs))
    return []


def read_submission(text: str) -> SubmittedJob:
    """Parses sbatch's output: `812345`, `812345;cluster` or `Submitted batch job 812345`, ignoring other lines.

    Raises LaunchError if it contains no job ID.
    """
    if candidates := _submission_candidates(text):
        return candidates[0]
    raise LaunchError(
        f"sbatch printed no job ID; its output was {text.strip()!r}.",
        "check `squeue --me` before you submit again",
    )


def submitted_job(output: str, name: str) -> SubmittedJob:
    """Returns the job that sbatch's `output` names. Raises LaunchError if it cannot be identified.

    A site's sbatch wrapper may print other numbers, in which case Slurm is asked which of them is the job. It may also
    hide the job ID. The fallback is then the user's newest job called `name`.
    """
    candidates = _submission_candidates(output)
    job = _identify(candidates, name) if len(candidates) > 1 else None
    if job is not None:
        return job
    try:
        return read_submission(output)
    except LaunchError:
        jobs = SlurmClient().my_jobs()
        job_ids = [int(view.job_id) for view in jobs if view.name == name] if isinstance(jobs, list) else []
        if not job_ids:
            raise
        return SubmittedJob(str(max(job_ids)))


def _identify(candidates: Sequence[SubmittedJob], name: str) -> SubmittedJob | None:
    """Returns the newest candidate that is a job of this user, preferring those called `name`."""
    names: dict[SubmittedJob, str] = {}
    for cluster in {job.cluster for job in candidates}:
        views = SlurmClient(cluster=cluster).my_jobs()
        if isinstance(views, list):
            names |= {SubmittedJob(str(view.job_id), cluster): view.name for view in views}
    known = (job for job in candidates if job in names)
    return max(known, key=lambda job: (names[job] == name, int(job.job_id)), default=None)


def is_unreachable(reason: str) -> bool:
    return "contact slurm controller" in reason or "timed out" in reason


def rejection_error(reason: str, preflight_error: str | None, hint: str) -> SlurmFTError:
    """Returns the exception for a rejected job. `preflight_error` is the error of `sbatch --test-only`, if any."""
    if is_unreachable(reason):
        return TryAgain(f"Slurm is unreachable: {reason}", "try again in a few minutes")
    if preflight_error:
        return UsageError(f"Slurm cannot satisfy the request: {reason}", hint)
    return LaunchError(f"Slurm refused the job: {reason}", "`slurm-ft submit --dry-run` shows the sbatch command")


def warn_if_waiting(preflight_error: str | None, chain: int) -> None:
    """Warns if a job was queued although `sbatch --test-only` has failed. Of a chain, only the first job warns."""
    if preflight_error is None or chain > 1:
        return
    click.echo(
        f"warning: the job cannot start on the nodes that are up ({preflight_error}); it waits in the queue, and "
        "`sinfo -R` shows which nodes are unavailable",
        err=True,
    )
