"""Tells the run of a training mesh about the `--signal` of the user's own batch script.

If the signal would kill the script, the run warns, and stops three minutes before it. A `--signal` on sbatch's command
line is visible only through Slurm's accounting.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Mapping

from slurm_ft.mesh.values import log
from slurm_ft.slurm.job_signals import parse_signal
from slurm_ft.submit.job_checks import typed_options
from slurm_ft.submit.scripts.sbatch_lines import options_from_environ
from slurm_ft.submit.scripts.script import fetch_job_script
from slurm_ft.submit.time_limit import warning_would_kill


def signal_for_run(environ: Mapping[str, str]) -> str:
    """Returns the run's `env.SIGNAL`, which sets its timer. Raises TryAgain if Slurm is unreachable."""
    value = _sbatch_options(environ).get("signal", "")
    job_signal = parse_signal(value)
    if job_signal is None or not job_signal.batch:
        return value
    # The search starts at this process, which the script may have started with `exec`. A job step cannot see its traps.
    if "SLURM_STEP_ID" not in environ and not warning_would_kill(environ, parent=os.getpid(), number=job_signal.number):
        return value
    name = signal.Signals(job_signal.number).name
    log.warning("%s would end this job, so the mesh must stop earlier; remove --signal, which it does not need", name)
    return f"TERM@{job_signal.seconds}"  # what the job steps get when the batch script dies


def _sbatch_options(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the job's options. The command line overrides the environment, which overrides the script."""
    script = fetch_job_script(environ)
    options = dict(script.options) if script else {}
    options.update(options_from_environ(environ))
    options.update(typed_options(environ) or {})
    return options
