"""Hands a job of a shared run (`--jobs`) to the code that lets it lead or join, for `run` and for `submit COMMAND`."""

from __future__ import annotations

import os
from functools import partial

import click

from slurm_ft.cli.common import warn
from slurm_ft.core.spec import RunSpec
from slurm_ft.head.head import HeadLocation
from slurm_ft.head.session import open_run
from slurm_ft.health.slingshot import vni_warning
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.batch_step import job_warnings
from slurm_ft.submit.job_log import Output, stream_to_job_log


def take_part(
    paths: RunPaths, spec: RunSpec, location: HeadLocation, tail: str, verbose: bool, output: Output = ""
) -> int:
    """Returns this job's exit code once its part in the run is over."""
    from slurm_ft.join import shared  # most jobs own their run

    open_run(paths, spec)
    warn(*job_warnings(os.environ, is_shared=True), vni_warning(spec, location.hosts, os.environ))
    click.echo(f"run folder: {paths.root}", err=True)
    return shared.take_part(paths, spec, location, partial(stream_to_job_log, paths, tail, verbose, output))
