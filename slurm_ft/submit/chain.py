"""Submits a chain: several jobs ("links") that continue one run in the same run folder.

All links are submitted at once with `--dependency=afterany`. The chain therefore survives any failure of a link,
including the loss of its head node, and later links are already queued while earlier ones run. A finished run cancels
the remaining links. One that starts anyway sees that the run has ended, and exits (head/skipping.py).
Jobs that wait for a link are passed on to the next (head/dependents.py).
"""

from __future__ import annotations

from collections.abc import Callable

from slurm_ft.errors import SlurmFTError
from slurm_ft.head import exclusion
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, SubmittedJob, Unreachable
from slurm_ft.util.files import write_json

SubmitLink = Callable[[int, str, tuple[str, ...]], SubmittedJob]
"""A function that submits one link and returns its job.

Its arguments are the link number (from 1, or 0 without a chain), the first link's job ID ('' for the first link
itself), and extra sbatch options.
"""


def submit_chain(count: int, submit_link: SubmitLink) -> list[SubmittedJob]:
    """Submits `count` links and returns their jobs.

    If Slurm rejects a link, the earlier ones are cancelled. The error then names any that could not be cancelled.
    """
    if count <= 1:
        return [submit_link(0, "", ())]
    links = [submit_link(1, "", ())]
    try:
        for number in range(2, count + 1):
            dependency = f"--dependency=afterany:{links[-1].job_id}"
            links.append(submit_link(number, links[0].job_id, (dependency,)))
    except SlurmFTError as error:
        queued = _cancel(links)
        if not queued:
            raise
        message = f"{error.message}; could not be cancelled: {', '.join(queued)} (run `scancel {' '.join(queued)}`)"
        raise type(error)(message, error.hint) from None
    return links


def _cancel(links: list[SubmittedJob]) -> list[str]:
    """Cancels the links, from the last to the first. Returns the IDs of those that may still be queued."""
    queued = []
    for link in reversed(links):
        answer = SlurmClient(cluster=link.cluster).cancel(link.job_id)
        if isinstance(answer, Unreachable):
            queued.append(link.job_id)
    return queued


def record_chain(paths: RunPaths, links: list[SubmittedJob]) -> None:
    """Records the chain in the run folder, and excludes the run's known bad nodes from its jobs."""
    if len(links) > 1:
        write_json(paths.chain, {"links": [link.job_id for link in links]})
    exclusion.exclude(paths, [link.job_id for link in links], SlurmClient(cluster=links[0].cluster))
