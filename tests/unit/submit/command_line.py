"""Calls the command line in the test's process, without the user's settings or Slurm's programs."""

from __future__ import annotations

from click.testing import CliRunner, Result

from slurm_ft import env
from slurm_ft.cli import cli
from slurm_ft.settings.config import KEYS

CLEAN = {name: None for key in KEYS for name in key.variables} | {"SLURM_JOB_ID": None, env.LINES: None}


def call(*arguments: str, **variables: str) -> Result:
    environment = CLEAN | {"PATH": "/nowhere", "HOME": "/nowhere", "SLURM_FT_SITE": ""} | variables
    return CliRunner().invoke(cli, arguments, env=environment, prog_name="slurm-ft")
