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

from collections.abc import Callable

from slurm_ft.controller import exclusion
from slurm_ft.errors import SlurmFTError
from slurm_ft.files import write_json
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, SubmittedJob, Unreachable

SubmitLink = Callable[[int, str, tuple[str, ...]], SubmittedJob]
"""Submits link number n (from 1; 0 for a job that is in no chain) of the chain whose first job is `first` ('' for that
one itself) with these further options of sbatch's; gives the job."""


def submit_chain(count: int, submit_link: SubmitLink) -> list[SubmittedJob]:
    """Submit all links; gives them. When one is refused, those before it are cancelled, each on its cluster, and the
    error raised, which names those that are still in the queue."""
    links: list[SubmittedJob] = []
    try:
        for number in range(1, count + 1) if count > 1 else (0,):
            after = (f"--dependency=afterany:{links[-1].job_id}",) if links else ()
            links.append(submit_link(number, links[0].job_id if links else "", after))
    except SlurmFTError as error:
        left = [
            link.job_id
            for link in reversed(links)
            if isinstance(SlurmClient(cluster=link.cluster).cancel(link.job_id), Unreachable)
        ]
        if not left:
            raise
        words = f"{error.message}; could not be cancelled: {', '.join(left)} (`scancel {' '.join(left)}` does it)"
        raise type(error)(words, error.hint) from None
    return links


def record_chain(paths: RunPaths, links: list[SubmittedJob]) -> None:
    """Let the run know its chain, if it has one, and keep its jobs off the nodes that it has found bad before."""
    if len(links) > 1:
        write_json(paths.chain, {"links": [link.job_id for link in links]})
    if bad := exclusion.bad_hosts(paths):
        exclusion.exclude(bad, [link.job_id for link in links], SlurmClient(cluster=links[0].cluster))
