"""Prepares the run folder of a submission, and records in it the jobs that were queued."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from slurm_ft.control.commands import clear_stop
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import RunFolderError, SlurmFTError, UsageError
from slurm_ft.head.session import open_run
from slurm_ft.observe.jobs import submitted_jobs
from slurm_ft.run_folder import job_record, naming
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, SubmittedJob, Unreachable, cluster_of
from slurm_ft.submit.chain import record_chain
from slurm_ft.util import lookup
from slurm_ft.util.files import write_json

NODE_LOCAL_FOLDERS = ("/tmp", "/var/tmp", "/dev/shm", "/run")
SHARED_HINT = "choose one on a shared file system with --run-dir or --runs (or pass --local-run-dir if it is shared)"


@dataclass(frozen=True)
class Submitted:
    """A submitted run: its job ID (`L<n>` for a local run), its run folder, and its cluster on a multi-cluster site."""

    job_id: str
    paths: RunPaths
    cluster: str = ""


def check_shared(run_dir: Path, hosts: int | None, hint: str = SHARED_HINT) -> None:
    """Raises UsageError if the run folder of a multi-node run appears to be on a node-local disk.

    `hosts` is None if the number of nodes is unknown.
    """
    resolved = run_dir.resolve()
    may_span_nodes = hosts is None or hosts > 1
    if may_span_nodes and any(map(resolved.is_relative_to, NODE_LOCAL_FOLDERS)):
        message = f"the run folder `{run_dir}` is on a node-local disk, which the job's other nodes cannot access"
        raise UsageError(message, hint)


@contextlib.contextmanager
def reserve_run_folder(run_dir: str, spec: RunSpec | None = None) -> Iterator[None]:
    """Creates the run folder before submission, and checks that it holds no other run. Raises RunFolderError.

    The spec is not written yet, and a new folder is removed again if Slurm rejects the job. This does nothing if the
    folder's name depends on the job ID.
    """
    if not naming.is_fixed(run_dir):
        yield
        return
    paths = RunPaths(run_dir)
    is_new = not lookup.exists(paths.root)
    paths.create()
    if spec is not None and lookup.exists(paths.spec):
        open_run(paths, spec)
    if not _is_stop_pending(paths):
        clear_stop(paths)
    try:
        yield
    except BaseException:
        if is_new:
            paths.remove_empty()
        raise


def _is_stop_pending(paths: RunPaths) -> bool:
    """Returns whether a stop request names a job that may still read it. The head of any other job discards it."""
    try:
        jobs = paths.stop.read_text(errors="replace").split()
    except OSError:
        return False
    queue = SlurmClient(cluster=cluster_of(os.environ)).queue(jobs)
    return isinstance(queue, Unreachable) or any(not job.state.state.final for job in queue.values())


@contextlib.contextmanager
def after_submission(links: Sequence[SubmittedJob]) -> Iterator[None]:
    """Converts errors in the block to a RunFolderError that names the jobs. They stay in the queue."""
    try:
        yield
    except (SlurmFTError, OSError) as error:
        jobs = [link.job_id for link in links]
        message = error.message if isinstance(error, SlurmFTError) else str(error)
        names = f"job {jobs[0]} is" if len(jobs) == 1 else f"jobs {', '.join(jobs)} are"
        raise RunFolderError(
            f"{message}; {names} already submitted", f"`scancel {' '.join(jobs)}` cancels the submission"
        ) from None


def record_submission(paths: RunPaths, name: str, links: list[SubmittedJob]) -> None:
    """Connects a run and its queued jobs, in both directions."""
    first = links[0]
    earlier = submitted_jobs(paths)
    queue = SlurmClient(cluster=first.cluster).queue(earlier)
    if isinstance(queue, dict):
        earlier = [job for job in earlier if job in queue and not queue[job].state.state.final]
    write_json(paths.submitted, {"job_id": first.job_id, "name": name, "cluster": first.cluster, "earlier": earlier})
    record_chain(paths, links)
    for link in links:
        job_record.write_submitted(link.job_id, paths.root, os.environ)
