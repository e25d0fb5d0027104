"""From a RunSpec and a few choices to one Slurm job for the run, or a chain of jobs in one run folder.

`slurm-ft submit` and the Python API share `prepare`, which looks at nothing but its arguments, and `to_slurm`.

submitit pickles `LookAfter`, submits our script and starts it again in the job's batch step; the script is rendered
from `sbatch_templates/`, so what `--dry-run` shows is what is submitted.

All links of a chain are submitted at once, each to begin when the one before it has ended in whatever way
(`--dependency=afterany`). So what ends a link, the loss of its head host too, cannot end the chain, and each link
gathers priority in the queue while its forerunners run. A run that has ended cancels the links that are left; one
that slips through finds the run ended and leaves (controller/requeue.py).
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping, Sequence

from slurm_ft.errors import LaunchError, SlurmFTError, TryAgain, UsageError
from slurm_ft.slurm.client import SlurmClient, SubmittedJob, read_submission

ERROR_PREFIXES = re.compile(r"sbatch: (?:error|fatal):|allocation failure:|Batch job submission failed:")


def run_sbatch(
    argv: Sequence[str], script: str | None = None, environ: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    return subprocess.run(argv, input=script, env=environ, capture_output=True, text=True, errors="replace")


def rejection_reason(done: subprocess.CompletedProcess[str]) -> str:
    """Slurm's reason in one line; '' when it took what was asked."""
    if not done.returncode:
        return ""
    return strip_error_prefixes(done.stderr) or f"sbatch ended with {done.returncode}"


def strip_error_prefixes(stderr: str) -> str:
    """sbatch's own words without what stands before each of them."""
    return " ".join(ERROR_PREFIXES.sub("", stderr).split())


def submitted_job(answer: str, name: str) -> SubmittedJob:
    """The job that sbatch has taken. A site's wrapper may swallow its answer: then it is the newest job of ours with
    this name. Raises LaunchError where there is none."""
    try:
        return read_submission(answer)
    except LaunchError:
        jobs = SlurmClient().my_jobs()
        found = [int(view.job_id) for view in jobs if view.name == name] if isinstance(jobs, list) else []
        if not found:
            raise
        return SubmittedJob(str(max(found)))


def is_unreachable(words: str) -> bool:
    return "contact slurm controller" in words or "timed out" in words


def rejection_error(words: str, doubt: str, hint: str) -> SlurmFTError:
    """The error for a job that sbatch did not take. `doubt` is what the test said before, '' when it was content."""
    if is_unreachable(words):
        return TryAgain(f"Slurm does not answer: {words}", "try again in a few minutes")
    if doubt:
        return UsageError(f"Slurm cannot give what was asked: {words}", hint)
    return LaunchError(f"Slurm refused the job: {words}", "see the call with `slurm-ft submit --dry-run`")


def nodes_unavailable_warning(doubt: str) -> str:
    """What to say of a job that is in the queue and could not start today."""
    return (
        f"with the nodes that are up the job could not start ({doubt}); it waits in the queue, and `sinfo -R` says "
        "which nodes are away"
    )
