"""Submits a RunSpec as a Slurm job or a chain of jobs. `slurm-ft submit` and the Python API share this code.

submitit pickles `SuperviseRun`, submits the batch script, and calls the pickled object in the batch step.

    job_request.py      describes the job, and renders its script
    submitted_run.py    prepares the run folder, and records the job in it
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from slurm_ft.errors import RunFolderError
from slurm_ft.head.session import open_run
from slurm_ft.run_folder import naming
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SubmittedJob
from slurm_ft.slurm.sbatch import (
    is_unreachable,
    rejection_error,
    rejection_reason,
    run_sbatch,
    strip_error_prefixes,
    submitted_job,
    warn_if_waiting,
)
from slurm_ft.submit import arrays
from slurm_ft.submit.avoidance import exclude_options
from slurm_ft.submit.chain import submit_chain
from slurm_ft.submit.job_environ import submission_environment
from slurm_ft.submit.job_main import SuperviseRun
from slurm_ft.submit.job_request import JOB_ENTRY, JobRequest, options_of, render_script, script_for
from slurm_ft.submit.scripts import sbatch_lines
from slurm_ft.submit.shared_array import limit_error
from slurm_ft.submit.submitted_run import (
    Submitted,
    after_submission,
    check_shared,
    record_submission,
    reserve_run_folder,
)
from slurm_ft.util import lookup, private


def submit_run(request: JobRequest, shared: bool = False, count: int = 1) -> Submitted:
    """Submits a run as a chain of `count` jobs and returns the first. `shared` skips the check for a local disk.

    Raises:
        UsageError, TryAgain, LaunchError: If sbatch fails. The earlier jobs of the chain are then cancelled, if Slurm
            is reachable.
        RunFolderError: If the run folder belongs to another run, or cannot be written. If that shows only after the
            submission, the jobs stay in the queue, and the error says how to cancel them.
    """

    def link(number: int, first: str, dependency: tuple[str, ...]) -> SubmittedJob:
        run_dir = naming.for_chain(request.run_dir, first) if first else request.run_dir
        return submit(replace(request, run_dir=run_dir, options=request.options + dependency, chain=number))

    if not shared:
        check_shared(Path(request.run_dir), request.spec.hosts)
    request = avoiding_bad_nodes(request)
    with reserve_run_folder(request.run_dir, request.spec):
        links = submit_chain(count, link)
    first_job = links[0]
    paths = RunPaths(naming.expand(request.run_dir, first_job.job_id))
    tasks_create_folders = arrays.has_separate_runs(options_of(request), request.run_dir)
    if not tasks_create_folders:
        with after_submission(links):
            open_run(paths, request.spec)
            record_submission(paths, request.spec.name, links)
    return Submitted(first_job.job_id, paths, first_job.cluster)


def avoiding_bad_nodes(request: JobRequest) -> JobRequest:
    """Returns the request with the sbatch options that exclude known bad nodes, if any apply."""

    def with_options(more: tuple[str, ...]) -> JobRequest:
        return replace(request, options=request.options + more)

    def is_rejected(more: tuple[str, ...]) -> bool:
        return preflight(with_options(more)) is not None

    options = options_of(request)
    with submission_environment(request.options):
        exclusion = exclude_options(request.spec.host, options, is_rejected)
    return with_options(exclusion)


def submit(request: JobRequest) -> SubmittedJob:
    """Submits one job and returns its ID and cluster. Raises UsageError, TryAgain or LaunchError if sbatch fails."""
    signal = sbatch_lines.parse_options(request.options).get("signal", "")
    head = SuperviseRun(request.spec.to_json(), request.run_dir, signal, request.tail, request.verbose)
    job, _ = submit_callable(request, head)
    return job


def submit_callable(
    request: JobRequest, main: Callable[[], object], module: str = JOB_ENTRY
) -> tuple[SubmittedJob, Any]:
    """Submits a job that calls `main` once, in its batch step. Returns the same as `submit`, and submitit's Job."""
    import submitit
    from submitit.slurm.slurm import SlurmExecutor

    jobs: list[SubmittedJob] = []

    class Executor(SlurmExecutor):  # type: ignore[misc]  # submitit's types are skipped by mypy
        """A SlurmExecutor that uses slurm-ft's script and records the cluster that sbatch reports."""

        def _make_submission_file_text(self, command: str, uid: str) -> str:
            # submitit has just written its pickle with the user's umask, and named it after a UUID.
            for pickled in lookup.glob(request.folder, "[0-9a-f]" * 32 + ".pkl"):
                private.forbid_foreign_writes(pickled)
            return script_for(request, module)

        @staticmethod
        def _get_job_id_from_submission_command(string: bytes | str) -> str:
            output = string if isinstance(string, str) else string.decode(errors="replace")
            jobs.append(submitted_job(output, request.spec.name))
            return jobs[-1].job_id

    _create_private_folder(request.folder)
    with submission_environment(request.options):
        preflight_error = preflight(request)
        try:
            executor = Executor(folder=request.folder, max_num_timeout=0)
            executor.update_parameters(nodes=1, use_srun=False)  # to submitit, the job is one task
            handle = executor.submit(main)
        except submitit.core.utils.FailedJobError as error:
            reason = _extract_sbatch_error(str(error))
            at_limit = limit_error(reason, request.spec.policy.jobs)
            raise at_limit or rejection_error(reason, preflight_error, _describe_request(request)) from None
    warn_if_waiting(preflight_error, request.chain)
    return jobs[-1], handle


def _create_private_folder(folder: Path) -> None:
    """Creates the folder for submitit's files. Raises RunFolderError if it cannot be written."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if folder.stat().st_uid == os.getuid():
            folder.chmod(0o700)  # the pickles contain --env values, which may be secret
        elif not os.access(folder, os.W_OK):
            raise PermissionError(errno.EACCES, f"{folder} belongs to another user")
    except OSError as error:
        message = f"the runs folder `{folder.parent}` cannot be written: {error.strerror}"
        raise RunFolderError(message, "choose another with --runs") from None


def preflight(request: JobRequest) -> str | None:
    """Runs `sbatch --test-only` and returns its error, if any. Raises TryAgain if Slurm is unreachable.

    An error does not mean that the job will be rejected: it may be able to wait in the queue until a maintenance ends.
    """
    script = render_script(request, "true")
    preflight_error = rejection_reason(run_sbatch(["sbatch", "--test-only"], script))
    if preflight_error is not None and is_unreachable(preflight_error):
        raise rejection_error(preflight_error, preflight_error, "")
    return preflight_error


def _describe_request(request: JobRequest) -> str:
    spec = request.spec
    text = f"{spec.hosts} nodes were requested ({spec.replicas} replicas of {spec.replica.hosts}, {spec.spares} spares)"
    if spec.policy.is_shared:
        text += f" in {spec.policy.jobs} jobs"
    if request.options:
        text += f", with {' '.join(request.options)}"
    return f"{text}; `sinfo` lists the available nodes"


def _extract_sbatch_error(text: str) -> str:
    """Extracts sbatch's error from the message of submitit's FailedJobError."""
    lines = [line.strip() for line in text.splitlines() if line.strip().startswith(("sbatch:", "error:"))]
    return strip_error_prefixes(" ".join(lines) or text)
