"""Lets other jobs wait for a run with `--dependency=afterok:JOB`.

A job of a chain that does not finish the training fails, so Slurm would never start the jobs that wait for it. Their
dependency is therefore passed along the chain, until a job succeeds or the run ends for good. After a head failover,
the job ends as cancelled even if the run has succeeded, so they are made to wait only for its end.

Only the user's own jobs can be changed. The release after a failover also misses jobs that are submitted later, and
jobs that wait for a whole array. A job with `afternotok` then starts even though the run has succeeded.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Sequence

from slurm_ft.errors import SlurmFTError
from slurm_ft.slurm.client import SlurmClient, Unreachable

STATE = re.compile(r"\(\w+\)|_\*")
"""What squeue adds to a dependency, as in `afterok:7_*(unfulfilled)`."""
AFTEROK = re.compile(r"\bafterok:(\d+(?:_\d+)?)(?=$|[,?])")


def redirected(dependency: str, earlier: Collection[str], job_id: str, kind: str = "afterok") -> str | None:
    """Returns a dependency that waits for `job_id` in place of the `earlier` jobs, or None if it names none."""

    def replacement(found: re.Match[str]) -> str:
        return f"{kind}:{job_id}" if found[1] in earlier else found[0]

    before = STATE.sub("", dependency)
    after = AFTEROK.sub(replacement, before)
    return after if after != before else None


def pass_on(chain: Sequence[str], job_id: str, client: SlurmClient) -> None:
    """Makes the user's jobs that wait for an earlier job of the chain wait for `job_id`, as far as Slurm responds."""
    if job_id in chain[1:]:
        redirect(chain[: chain.index(job_id)], job_id, client)


def redirect(earlier: Collection[str], job_id: str, client: SlurmClient) -> None:
    """Makes the user's jobs that wait for one of the `earlier` jobs wait for `job_id` instead."""
    with contextlib.suppress(SlurmFTError):
        waiting = client.dependencies()
        if isinstance(waiting, Unreachable):
            return
        for job, dependency in waiting.items():
            if new := redirected(dependency, earlier, job_id):
                client.set_dependency(job, new)
