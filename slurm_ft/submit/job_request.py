"""Describes the job of a run, and renders its batch script from `sbatch_templates/submit.sbatch.j2`.

Nothing here contacts Slurm. A submission and `--dry-run` use the same code, so the latter shows exactly what is
submitted.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path

from slurm_ft import __version__
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.run_folder import naming
from slurm_ft.settings.config import Settings
from slurm_ft.slurm.requeue_settings import refuse_expedite
from slurm_ft.submit.job_settings import job_settings, network_lines, parse_arguments
from slurm_ft.submit.scripts import sbatch_lines
from slurm_ft.submit.shared_array import array_options
from slurm_ft.submit.shared_size import check_job_size, divide
from slurm_ft.submit.time_limit import warning_seconds
from slurm_ft.util.own_python import own_python

JOB_ENTRY = "slurm_ft.submit.job_entry"
SHARED_ENTRY = "slurm_ft.cli.shared_entry"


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
    the site does not allow raises UsageError, as does a run that cannot be divided among its `policy.jobs`.
    """
    check_allowed(extra, settings.get_list("allowed_sbatch_args"))
    folder = runs.absolute()
    own = {"nodes": str(spec.hosts_per_job), **named, **parse_arguments(extra)}
    site = job_settings(settings, own, environ)
    refuse_expedite(site.options() | parse_arguments(extra))
    requested = {**site.named, **named}
    if requested.get("gpus-per-node") == "0":  # it only displaces the site's GPUs, and Slurm may know of none
        del requested["gpus-per-node"]
    pattern = str(Path(run_dir).absolute()) if run_dir else f"{folder}/{spec.name}-%j"
    if spec.policy.is_shared:
        replicas_per_job = divide(spec.replicas, "replica", spec.policy.jobs)
        check_job_size(spec, replicas_per_job * spec.replica.hosts)
        requested |= array_options(spec.policy.jobs, site.options() | own)
        pattern = naming.for_shared_run(pattern)
    return JobRequest(
        spec=spec,
        run_dir=pattern,
        folder=folder / ".submitit",
        options=sbatch_options({}, site.sbatch_args) + sbatch_options(requested, extra),
        setup=(*site.setup, *setup),
        network=site.network,
    )


def check_allowed(arguments: Sequence[str], allowed: Sequence[str]) -> None:
    """Raises UsageError for an sbatch option that is not in `allowed`. An empty list allows all options."""
    names = {name.lstrip("-") for name in allowed}
    if not names:
        return
    for argument in arguments:
        name = argument.lstrip("-").partition("=")[0].partition(" ")[0]
        if name not in names:
            raise UsageError(f"--sbatch-arg `{argument}` is not allowed here", f"allowed: {', '.join(sorted(names))}")


def sbatch_options(chosen: Mapping[str, str], extra: Sequence[str]) -> tuple[str, ...]:
    """Formats options for #SBATCH lines. The user's `extra` options come last, so they take precedence."""
    options = [f"--{name}={quote_directive(value)}" for name, value in chosen.items() if value]
    for text in extra:
        name, equals, value = text.partition("=")
        is_long_with_value = name.startswith("--") and equals
        options.append(f"{name}={quote_directive(value)}" if is_long_with_value else text)
    return tuple(options)


def quote_directive(value: str) -> str:
    """Quotes a value for an #SBATCH line. Raises UsageError for a line break, which cannot be quoted.

    sbatch has its own rules: inside double quotes, only double quotes and backslashes need escaping.
    """
    if "\n" in value or "\r" in value:
        raise UsageError(f"`{value!r}` contains a line break", "an #SBATCH value must fit on one line")
    if re.fullmatch(r"[\w@%+=:,./-]+", value):
        return value
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'


def options_of(request: JobRequest) -> dict[str, str]:
    """Returns the values of the request's sbatch options, by their long names."""
    return sbatch_lines.parse_options(arg for option in request.options for arg in option.split())


def script_for(request: JobRequest, module: str = JOB_ENTRY) -> str:
    """Returns the job's sbatch script. Its last command runs `module`, which unpickles and calls the job's function."""
    if request.spec.policy.is_shared:
        module = SHARED_ENTRY
    return render_script(request, shlex.join([*own_python(), "-u", "-m", module, str(request.folder)]))


def render_script(request: JobRequest, command: str) -> str:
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
        nodes=request.spec.hosts_per_job,
        jobs=request.spec.policy.jobs,
        options=request.options,
        setup=request.setup,
        network=network_lines(request.network),
        folder=str(request.folder),
        run_dir=request.run_dir,
        warning_seconds=warning_seconds(request.spec.policy),
        chain=request.chain,
        command=command,
    )
