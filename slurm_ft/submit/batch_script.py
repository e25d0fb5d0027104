"""Renders the batch script of a JobRequest from `sbatch_templates/submit.sbatch.j2`.

A submission and `--dry-run` use the same code, so the latter shows exactly what is submitted.
"""

from __future__ import annotations

import shlex
from importlib.resources import files

from slurm_ft import __version__
from slurm_ft.submit.job_request import JobRequest, quote_directive
from slurm_ft.submit.job_settings import network_lines
from slurm_ft.submit.time_limit import warning_seconds
from slurm_ft.util.own_python import own_python

JOB_ENTRY = "slurm_ft.submit.job_entry"


def script_for(request: JobRequest, module: str = JOB_ENTRY) -> str:
    """Returns the job's sbatch script. Its last command runs `module`, which unpickles and calls the job's function."""
    return render(request, shlex.join([*own_python(), "-u", "-m", module, str(request.folder)]))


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
