"""Finds the submitted job in sbatch's output."""

from __future__ import annotations

import re

from slurm_ft.errors import LaunchError
from slurm_ft.slurm.client import SubmittedJob


def submission_candidates(text: str) -> list[SubmittedJob]:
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
    if candidates := submission_candidates(text):
        return candidates[0]
    raise LaunchError(
        f"sbatch printed no job ID; its output was {text.strip()!r}.",
        "check `squeue --me` before you submit again",
    )
