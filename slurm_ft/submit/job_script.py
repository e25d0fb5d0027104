"""A user's own sbatch script, with `#SBATCH` lines and `# SLURM_FT` lines.

The mark is written with a blank: sbatch refuses a script in which a line begins with `#SLURM`, since it takes
that for a misspelt `#SBATCH`. `#SLURM_FT` is understood as well; then a copy with the blank is submitted.

The script is submitted as it is otherwise. What the command line says goes to sbatch as options, which win over lines;
what the `# SLURM_FT` lines and the command line say to `slurm-ft run` goes along in variables: the lines
stand below the options of the script's own `slurm-ft run`, the command line above them. A script that was
submitted with plain sbatch has no such variables: then `lines_of_job` asks Slurm for the script, once.

`remarks` and `check_launch` are what its owner is told before it is submitted, each with what to write.
"""

from __future__ import annotations

import shlex
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path

from slurm_ft import env
from slurm_ft.errors import TryAgain
from slurm_ft.slurm.commands import SLURMCTLD_UNREACHABLE, command_environment
from slurm_ft.submit.script import Script, parse

RETRY_DELAYS = (0.0, 2.0, 5.0, 10.0)
"""Seconds before each question to a Slurm that does not answer."""


def job_script_args(surroundings: Mapping[str, str]) -> tuple[str, ...]:
    """The words of the # SLURM_FT lines of the script around us: from `submit`, else from Slurm, else none. Raises as
    `script_of_job` does."""
    return tuple(shlex.split({**job_script_environ(surroundings), **surroundings}.get(env.LINES, "")))


def job_script_environ(surroundings: Mapping[str, str]) -> dict[str, str]:
    """What `submit` tells a job of its script, for one that plain sbatch has submitted. Raises as `script_of_job`
    does."""
    if env.LINES in surroundings:
        return {}
    script = fetch_job_script(surroundings)
    if script is None:
        return {env.LINES: ""}
    return {env.LINES: shlex.join(script.run_args), env.SIGNAL: script.options.get("signal", "")}


def fetch_job_script(surroundings: Mapping[str, str]) -> Script | None:
    """The script around us, as Slurm has it; None without one.

    Raises TryAgain when Slurm does not answer: without its lines the run would be another.
    """
    job_id = surroundings.get("SLURM_JOB_ID")
    if not job_id:
        return None
    argv = ["scontrol", "write", "batch_script", job_id, "-"]
    words = ""
    for pause in RETRY_DELAYS:
        time.sleep(pause)
        try:
            done = subprocess.run(argv, env=command_environment(surroundings), capture_output=True, timeout=30)
        except FileNotFoundError:
            return None
        except (OSError, subprocess.TimeoutExpired) as error:
            words = str(error)
            continue
        if done.returncode == 0:
            return parse(done.stdout.decode(errors="replace"), Path("the job's script"))
        words = " ".join(done.stderr.decode(errors="replace").split())
        if not SLURMCTLD_UNREACHABLE.search(words):
            return None  # a job without a script, as of salloc
    raise TryAgain(f"Slurm does not say what script job {job_id} has: {words}", "its # SLURM_FT lines are needed")
