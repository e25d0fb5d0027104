"""Submits a RunSpec as a Slurm job or a chain of jobs. `slurm-ft submit` and the Python API share this code.

submitit pickles `SuperviseRun`, submits the batch script, and calls the pickled object in the batch step. The script is
rendered from `sbatch_templates/submit.sbatch.j2`, so `--dry-run` shows exactly what is submitted.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from importlib.resources import files
from pathlib import Path
from typing import Any

import click

from slurm_ft import __version__
from slurm_ft.control.commands import clear_stop
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import RunFolderError, SlurmFTError, UsageError
from slurm_ft.head.session import open_run
from slurm_ft.observe.jobs import submitted_jobs
from slurm_ft.run_folder import job_record, naming
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings.config import Settings
from slurm_ft.slurm.client import SlurmClient, SubmittedJob
from slurm_ft.slurm.requeue_settings import refuse_expedite
from slurm_ft.submit import arrays
from slurm_ft.submit.avoidance import exclude_options
from slurm_ft.submit.chain import record_chain, submit_chain
from slurm_ft.submit.job_environ import submission_environment
from slurm_ft.submit.job_main import SuperviseRun
from slurm_ft.submit.job_settings import job_settings, network_lines, parse_arguments
from slurm_ft.submit.sbatch import (
    is_unreachable,
    nodes_unavailable_warning,
    rejection_error,
    rejection_reason,
    run_sbatch,
    strip_error_prefixes,
    submitted_job,
)
from slurm_ft.submit.scripts import sbatch_lines
from slurm_ft.submit.time_limit import warning_seconds
from slurm_ft.util import private
from slurm_ft.util.files import write_json
from slurm_ft.util.own_python import own_python

JOB_ENTRY = "slurm_ft.submit.job_entry"

LookAfter = SuperviseRun
"""Compatibility alias: jobs queued by earlier releases unpickle this name."""


@dataclass(frozen=True)
class JobRequest:
    """Everything needed to submit a run.

    Attributes:
        spec: The run.
        run_dir: The run folder. It may have placeholders (run_folder/naming.py).
        folder: The directory for submitit's pickles and logs.
        options: Extra #SBATCH options.
        setup: Shell lines that run before slurm-ft.
        network: Environment variables that the job sets unless they are already set.
        chain: The job's position in its chain, or 0 without a chain.
        tail: The rank whose output is copied to the job log, or ''.
        verbose: Whether the job log shows all events.
    """

    spec: RunSpec
    run_dir: str
    folder: Path
    options: tuple[str, ...] = ()
    setup: tuple[str, ...] = ()
    network: tuple[tuple[str, str], ...] = ()
    chain: int = 0
    tail: str = ""
    verbose: bool = False


def quote_directive(value: str) -> str:
    """Quotes a value for an #SBATCH line. Raises UsageError for a line break, which cannot be quoted.

    sbatch has its own rules: inside double quotes, only double quotes and backslashes need escaping.
    """
    if "\n" in value or "\r" in value:
        raise UsageError(f"`{value!r}` contains a line break", "an #SBATCH value must fit on one line")
    if re.fullmatch(r"[\w@%+=:,./-]+", value):
        return value
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'


def render(request: JobRequest, command: str) -> str:
    """Returns the sbatch script that runs `command`."""
    import jinja2  # slow, and local runs do not need it

    environment = jinja2.Environment(
        undefined=jinja2.StrictUndefined, trim_blocks=True, lstrip_blocks=True, keep_trailing_newline=True
    )
    environment.filters.update(directive=quote_directive, oneline=lambda value: " ".join(value.split()))
    template = files("slurm_ft").joinpath("sbatch_templates/submit.sbatch.j2").read_text(encoding="utf-8")
    return environment.from_string(template).render(
        version=__version__,
        name=request.spec.name,
        nodes=request.spec.hosts,
        options=request.options,
        setup=request.setup,
        network=network_lines(request.network),
        folder=str(request.folder),
        run_dir=request.run_dir,
        warning_seconds=warning_seconds(request.spec.policy),
        chain=request.chain,
        command=command,
    )


def batch_argv(folder: Path, module: str = JOB_ENTRY) -> list[str]:
    """Returns the script's last command, in which submitit unpickles and calls the job's function."""
    return [*own_python(), "-u", "-m", module, str(folder)]


def submit(request: JobRequest) -> SubmittedJob:
    """Submits one job and returns its ID and cluster. Raises UsageError, TryAgain or LaunchError if sbatch fails."""
    signal = sbatch_lines.parse_options(request.options).get("signal", "")
    head = SuperviseRun(request.spec.to_json(), request.run_dir, signal, request.tail, request.verbose)
    return submit_callable(request, head)[0]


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
            for pickled in request.folder.glob("[0-9a-f]" * 32 + ".pkl"):
                private.forbid_foreign_writes(pickled)
            return render(request, shlex.join(batch_argv(request.folder, module)))

        @staticmethod
        def _get_job_id_from_submission_command(string: bytes | str) -> str:
            output = string if isinstance(string, str) else string.decode(errors="replace")
            jobs.append(submitted_job(output, request.spec.name))
            return jobs[-1].job_id

    try:
        request.folder.mkdir(parents=True, exist_ok=True)
        if request.folder.stat().st_uid == os.getuid():
            request.folder.chmod(0o700)  # the pickles contain --env values, which may be secret
        elif not os.access(request.folder, os.W_OK):
            raise PermissionError(errno.EACCES, f"{request.folder} belongs to another user")
    except OSError as error:
        raise RunFolderError(
            f"the runs folder `{request.folder.parent}` cannot be written: {error.strerror}",
            "choose another with --runs",
        ) from None
    with submission_environment(request.options):
        preflight_error = preflight(request)
        try:
            executor = Executor(folder=request.folder, max_num_timeout=0)
            executor.update_parameters(nodes=1, use_srun=False)  # to submitit, the job is one task
            handle = executor.submit(main)
        except submitit.core.utils.FailedJobError as error:
            raise rejection_error(
                _extract_sbatch_error(str(error)), preflight_error, _describe_request(request)
            ) from None
    if preflight_error and request.chain < 2:
        click.echo(f"warning: {nodes_unavailable_warning(preflight_error)}", err=True)
    return jobs[-1], handle


def preflight(request: JobRequest) -> str:
    """Runs `sbatch --test-only` and returns its error, or ''. Raises TryAgain if Slurm is unreachable.

    An error does not mean that the job will be rejected: it may be able to wait in the queue until a maintenance ends.
    """
    script = render(request, "true")
    preflight_error = rejection_reason(run_sbatch(["sbatch", "--test-only"], script))
    if is_unreachable(preflight_error):
        raise rejection_error(preflight_error, preflight_error, "")
    return preflight_error


def _describe_request(request: JobRequest) -> str:
    spec = request.spec
    return (
        f"{spec.hosts} nodes were requested ({spec.replicas} replicas of {spec.replica.hosts}, {spec.spares} spares)"
        f"{', with ' + ' '.join(request.options) if request.options else ''}; `sinfo` lists the available nodes"
    )


def _extract_sbatch_error(text: str) -> str:
    """Extracts sbatch's error from the message of submitit's FailedJobError."""
    lines = [line.strip() for line in text.splitlines() if line.strip().startswith(("sbatch:", "error:"))]
    return strip_error_prefixes(" ".join(lines) or text)


def check_shared(run_dir: Path, hosts: int | None, hint: str = "") -> None:
    """Raises UsageError if the run folder of a multi-node run appears to be on a node-local disk.

    `hosts` is None if the number of nodes is unknown.
    """
    local = ("/tmp", "/var/tmp", "/dev/shm", "/run")
    resolved = str(run_dir.resolve())
    may_span_nodes = hosts is None or hosts > 1
    if may_span_nodes and any(resolved == prefix or resolved.startswith(f"{prefix}/") for prefix in local):
        raise UsageError(
            f"the run folder `{run_dir}` is on a node-local disk, which the job's other nodes cannot access",
            hint
            or "choose one on a shared file system with --run-dir or --runs (or pass --local-run-dir if it is shared)",
        )


def sbatch_options(chosen: Mapping[str, str], extra: Sequence[str]) -> tuple[str, ...]:
    """Formats options for #SBATCH lines. The user's `extra` options come last, so they take precedence."""
    options = [f"--{name}={quote_directive(value)}" for name, value in chosen.items() if value]
    for text in extra:
        name, equals, value = text.partition("=")
        options.append(f"{name}={quote_directive(value)}" if equals and name.startswith("--") else text)
    return tuple(options)


@dataclass(frozen=True)
class Submitted:
    """A submitted run: its job ID (`L<n>` for a local run), its run folder, and its cluster on a multi-cluster site."""

    job_id: str
    paths: RunPaths
    cluster: str = ""


def prepare(
    spec: RunSpec,
    runs: Path,
    run_dir: str | None,
    named: Mapping[str, str],
    extra: Sequence[str],
    setup: Sequence[str],
    settings: Settings,
    environ: Mapping[str, str] = os.environ,
) -> JobRequest:
    """Builds the JobRequest for a run, without contacting Slurm.

    `named` has the values of the user's sbatch options. `extra` holds complete options, which take precedence; one that
    the site does not allow raises UsageError.
    """
    check_allowed(extra, settings.get_list("allowed_sbatch_args"))
    folder = runs.absolute()
    own = {"nodes": str(spec.hosts), **named, **parse_arguments(extra)}
    site = job_settings(settings, own, environ)
    refuse_expedite(site.options() | parse_arguments(extra))
    requested = {**site.named, **named}
    if requested.get("gpus-per-node") == "0":  # it only displaces the site's GPUs, and Slurm may know of none
        del requested["gpus-per-node"]
    return JobRequest(
        spec=spec,
        run_dir=str(Path(run_dir).absolute()) if run_dir else f"{folder}/{spec.name}-%j",
        folder=folder / ".submitit",
        options=sbatch_options({}, site.sbatch_args) + sbatch_options(requested, extra),
        setup=(*site.setup, *setup),
        network=site.network,
    )


def check_allowed(arguments: Sequence[str], allowed: Sequence[str]) -> None:
    """Raises UsageError for an sbatch option that is not in `allowed`. An empty list allows all options."""
    names = {name.lstrip("-") for name in allowed}
    for argument in arguments:
        name = argument.lstrip("-").partition("=")[0].partition(" ")[0]
        if names and name not in names:
            raise UsageError(f"--sbatch-arg `{argument}` is not allowed here", f"allowed: {', '.join(sorted(names))}")


def submit_run(request: JobRequest, shared: bool = False, count: int = 1) -> Submitted:
    """Submits a run as a chain of `count` jobs and returns the first. `shared` skips the check for a local disk.

    Raises UsageError, TryAgain or LaunchError if sbatch fails, and RunFolderError if the run folder belongs to another
    run. In these cases any job that was already queued is cancelled, if Slurm is reachable.
    """

    def link(number: int, first: str, dependency: tuple[str, ...]) -> SubmittedJob:
        run_dir = naming.for_chain(request.run_dir, first) if first else request.run_dir
        return submit(replace(request, run_dir=run_dir, options=request.options + dependency, chain=number))

    if not shared:
        check_shared(Path(request.run_dir), request.spec.hosts)
    request = avoiding_bad_nodes(request)
    with reserve_run_folder(request.run_dir, request.spec):
        links = submit_chain(count, link)
    paths = RunPaths(naming.expand(request.run_dir, links[0].job_id))
    if arrays.has_separate_runs(options_of(request), request.run_dir):  # each task creates its folder
        return Submitted(links[0].job_id, paths, links[0].cluster)
    with after_submission(links):
        open_run(paths, request.spec)
        record_submission(paths, request.spec.name, links)
    return Submitted(links[0].job_id, paths, links[0].cluster)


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


def options_of(request: JobRequest) -> dict[str, str]:
    return sbatch_lines.parse_options(arg for option in request.options for arg in option.split())


def avoiding_bad_nodes(request: JobRequest) -> JobRequest:
    """Returns the request with the sbatch options that exclude known bad nodes, if any apply."""

    def with_options(more: tuple[str, ...]) -> JobRequest:
        return replace(request, options=request.options + more)

    options = options_of(request)
    with submission_environment(request.options):
        return with_options(exclude_options(request.spec.host, options, lambda more: preflight(with_options(more))))


@contextlib.contextmanager
def after_submission(links: Sequence[SubmittedJob]) -> Iterator[None]:
    """Converts errors in the block to a RunFolderError that names the jobs that are already queued."""
    try:
        yield
    except (SlurmFTError, OSError) as error:
        jobs = [link.job_id for link in links]
        message = error.message if isinstance(error, SlurmFTError) else str(error)
        names = f"job {jobs[0]} is" if len(jobs) == 1 else f"jobs {', '.join(jobs)} are"
        raise RunFolderError(
            f"{message}; {names} already submitted", f"`scancel {' '.join(jobs)}` cancels the submission"
        ) from None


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
    is_new = not paths.root.exists()
    paths.create()
    if spec is not None and paths.spec.exists():
        open_run(paths, spec)
    clear_stop(paths)
    try:
        yield
    except BaseException:
        if is_new:
            paths.remove_empty()
        raise
