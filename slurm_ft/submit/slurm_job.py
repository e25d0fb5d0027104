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

import contextlib
import errno
import os
import re
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from importlib.resources import files
from pathlib import Path

import click
import jinja2

from slurm_ft import __version__
from slurm_ft.config import Settings
from slurm_ft.control import clear_stop
from slurm_ft.controller.session import open_run
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import RunFolderError, SlurmFTError, UsageError
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import SubmittedJob
from slurm_ft.submit import sbatch_lines
from slurm_ft.submit.chain import record_chain, submit_chain
from slurm_ft.submit.job_environ import submission_environment
from slurm_ft.submit.job_main import SuperviseRun
from slurm_ft.submit.sbatch import (
    is_unreachable,
    nodes_unavailable_warning,
    rejection_error,
    rejection_reason,
    run_sbatch,
    strip_error_prefixes,
    submitted_job,
)
from slurm_ft.submit.time_limit import warning_seconds

LookAfter = SuperviseRun
"""Compatibility alias: jobs queued by earlier releases unpickle this name."""


@dataclass(frozen=True)
class JobRequest:
    """What to submit: the run, its folder (`%j` stands for the job's id), and sbatch's own options.

    `network` holds variables that the job sets where its environment has no value. `chain` is the number of the
    job in its chain, 0 when it is in none.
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
    """A value for an #SBATCH line, which sbatch reads with quoting rules of its own: double quotes hold
    everything but themselves and the backslash. Raises UsageError for a line break, which nothing holds."""
    if "\n" in value or "\r" in value:
        raise UsageError(f"`{value!r}` has a line break in it", "an #SBATCH line cannot hold one")
    if re.fullmatch(r"[\w@%+=:,./-]+", value):
        return value
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'


def render(request: JobRequest, command: str) -> str:
    """The complete sbatch script."""
    environment = jinja2.Environment(
        undefined=jinja2.StrictUndefined, trim_blocks=True, lstrip_blocks=True, keep_trailing_newline=True
    )
    environment.filters.update(
        directive=quote_directive, oneline=lambda value: " ".join(value.split()), quote=shlex.quote
    )
    template = files("slurm_ft").joinpath("sbatch_templates/submit.sbatch.j2").read_text(encoding="utf-8")
    return environment.from_string(template).render(
        version=__version__,
        name=request.spec.name,
        nodes=request.spec.hosts,
        options=request.options,
        setup=request.setup,
        network=request.network,
        folder=str(request.folder),
        run_dir=request.run_dir,
        warning_seconds=warning_seconds(request.spec.policy),
        chain=request.chain,
        command=command,
    )


def batch_command(folder: Path) -> str:
    """What the script ends with: submitit, which unpickles LookAfter and calls it."""
    return shlex.join([sys.executable, "-u", "-m", "submitit.core._submit", str(folder)])


def submit(request: JobRequest) -> SubmittedJob:
    """Submit the job; gives its id and its cluster. Raises LaunchError with Slurm's own words when it is refused."""
    import submitit
    from submitit.slurm.slurm import SlurmExecutor

    told: list[SubmittedJob] = []

    class Executor(SlurmExecutor):  # type: ignore[misc]  # submitit's types are not read here
        """submitit's own, with our script, and an ear for the cluster that sbatch names."""

        def _make_submission_file_text(self, command: str, uid: str) -> str:
            return render(request, batch_command(request.folder))

        @staticmethod
        def _get_job_id_from_submission_command(string: bytes | str) -> str:
            answer = string if isinstance(string, str) else string.decode(errors="replace")
            told.append(submitted_job(answer, request.spec.name))
            return told[-1].job_id

    try:
        request.folder.mkdir(parents=True, exist_ok=True)
        if request.folder.stat().st_uid == os.getuid():
            request.folder.chmod(0o700)  # the pickles hold what was given with --env
        elif not os.access(request.folder, os.W_OK):
            raise PermissionError(errno.EACCES, f"{request.folder} is somebody else's")
    except OSError as error:
        raise RunFolderError(
            f"the runs folder `{request.folder.parent}` cannot be written: {error.strerror}",
            "choose another with --runs",
        ) from None
    with submission_environment(request.options):
        doubt = preflight(request)
        try:
            executor = Executor(folder=request.folder, max_num_timeout=0)
            executor.update_parameters(nodes=request.spec.hosts, use_srun=False)
            signal = sbatch_lines.parse_options(request.options).get("signal", "")
            executor.submit(
                SuperviseRun(request.spec.to_json(), request.run_dir, signal, request.tail, request.verbose)
            )
        except submitit.core.utils.FailedJobError as error:
            raise rejection_error(_extract_sbatch_error(str(error)), doubt, _describe_request(request)) from None
    if doubt and request.chain < 2:
        click.echo(f"warning: {nodes_unavailable_warning(doubt)}", err=True)
    return told[-1]


def preflight(request: JobRequest) -> str:
    """Ask Slurm whether the job could start on the nodes that are up; gives its reason where it could not. That is no
    refusal: a job may wait in the queue until a maintenance is over. Raises TryAgain when Slurm does not answer."""
    script = render(request, "true")
    doubt = rejection_reason(run_sbatch(["sbatch", "--test-only"], script))
    if is_unreachable(doubt):
        raise rejection_error(doubt, doubt, "")
    return doubt


def _describe_request(request: JobRequest) -> str:
    spec = request.spec
    return (
        f"{spec.hosts} nodes were asked for ({spec.replicas} replicas of {spec.replica.hosts}, {spec.spares} spares)"
        f"{', with ' + ' '.join(request.options) if request.options else ''}; `sinfo` lists what there is"
    )


def _extract_sbatch_error(text: str) -> str:
    """Slurm's words in what submitit says of an sbatch that has failed."""
    lines = [line.strip() for line in text.splitlines() if line.strip().startswith(("sbatch:", "error:"))]
    return strip_error_prefixes(" ".join(lines) or text)


def check_shared(run_dir: Path, hosts: int) -> None:
    """Raises UsageError for a run folder that other hosts cannot see."""
    local = ("/tmp", "/var/tmp", "/dev/shm", "/run")
    resolved = str(run_dir.resolve())
    if hosts > 1 and any(resolved == place or resolved.startswith(f"{place}/") for place in local):
        raise UsageError(
            f"the run folder `{run_dir}` is on this host's own disk, which the job's other hosts do not see",
            "choose one on a shared file system with --run-dir or --runs (or say --local-run-dir if it is shared)",
        )


def sbatch_options(chosen: dict[str, str | int | None], extra: Sequence[str]) -> tuple[str, ...]:
    """sbatch's options as they stand in the script, the user's own last, so that they win."""
    found = [f"--{name}={quote_directive(str(value))}" for name, value in chosen.items() if value not in (None, "")]
    for text in extra:
        name, equals, value = text.partition("=")
        found.append(f"{name}={quote_directive(value)}" if equals and name.startswith("--") else text)
    return tuple(found)


@dataclass(frozen=True)
class Submitted:
    """A run on its way: the id of its job (`L<n>` on this machine), its folder, and the job's cluster on a site with
    several."""

    job_id: str
    paths: RunPaths
    cluster: str = ""


def prepare(
    spec: RunSpec,
    runs: Path,
    run_dir: str | None,
    named: Mapping[str, str | int | None],
    extra: Sequence[str],
    setup: Sequence[str],
    settings: Settings,
    surroundings: Mapping[str, str] = os.environ,
) -> JobRequest:
    """The job of a run. `named` holds sbatch's options by name and `extra` whole ones, which win, and which the
    site may have restricted: raises UsageError for one that is not allowed. A network that the site asks for by
    SBATCH_NETWORK stands above that of a profile."""
    check_allowed(extra, settings.get_list("allowed_sbatch_args"))
    folder = runs.absolute()
    network = "SBATCH_NETWORK" in surroundings
    site = [option for option in settings.get_list("sbatch_args") if not (network and option.startswith("--network"))]
    return JobRequest(
        spec=spec,
        run_dir=str(Path(run_dir).absolute()) if run_dir else f"{folder}/{spec.name}-%j",
        folder=folder / ".submitit",
        options=sbatch_options({}, site) + sbatch_options(dict(named), extra),
        setup=(*settings.get_list("setup"), *setup),
        network=tuple(settings.variables().items()),
    )


def check_allowed(arguments: Sequence[str], allowed: Sequence[str]) -> None:
    """Raises UsageError for an option that the settings do not allow."""
    names = {name.lstrip("-") for name in allowed}
    for argument in arguments:
        name = argument.lstrip("-").partition("=")[0].partition(" ")[0]
        if names and name not in names:
            raise UsageError(f"--sbatch-arg `{argument}` is not allowed here", f"allowed: {', '.join(sorted(names))}")


def submit_run(request: JobRequest, shared: bool = False, count: int = 1) -> Submitted:
    """Submit the job of a run, or a chain of `count` jobs; gives the first. `shared` says that the run folder is shared
    although its place looks local.

    Raises UsageError, TryAgain or LaunchError with Slurm's words, RunFolderError for a folder of another run; then no
    job is left in the queue that Slurm would cancel.
    """

    def link(number: int, first: str, after: tuple[str, ...]) -> SubmittedJob:
        run_dir = request.run_dir.replace("%j", first) if first else request.run_dir
        return submit(replace(request, run_dir=run_dir, options=request.options + after, chain=number))

    if not shared:
        check_shared(Path(request.run_dir), request.spec.hosts)
    with reserve_run_folder(request.run_dir, request.spec):
        links = submit_chain(count, link)
    paths = RunPaths(request.run_dir.replace("%j", links[0].job_id))
    with after_submission(links):
        open_run(paths, request.spec)
        record_chain(paths, links)
    return Submitted(links[0].job_id, paths, links[0].cluster)


@contextlib.contextmanager
def after_submission(links: Sequence[SubmittedJob]) -> Iterator[None]:
    """What fails meanwhile is told with the jobs, which are in the queue already. Raises RunFolderError."""
    try:
        yield
    except (SlurmFTError, OSError) as error:
        jobs = [link.job_id for link in links]
        what = error.message if isinstance(error, SlurmFTError) else str(error)
        names = f"job {jobs[0]} is" if len(jobs) == 1 else f"jobs {', '.join(jobs)} are"
        raise RunFolderError(
            f"{what}; {names} submitted already", f"`scancel {' '.join(jobs)}` takes back what was submitted"
        ) from None


@contextlib.contextmanager
def reserve_run_folder(run_dir: str, spec: RunSpec | None = None) -> Iterator[None]:
    """While a job is submitted: its run folder, where its name is known by then, can be written and, where the spec is
    known, holds no other run. What the run is, is not written down yet: Slurm may refuse it, and then a folder that
    was made for it goes again. Raises RunFolderError."""
    if "%j" in run_dir:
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
