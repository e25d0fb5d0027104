"""Reads the `# SLURM_FT` lines of the current job's batch script.

`slurm-ft submit` passes them in the environment. After plain sbatch, the script is fetched from Slurm instead.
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
from slurm_ft.submit.scripts.script import Script, parse

RETRY_DELAYS = (0.0, 2.0, 5.0, 10.0)
"""Seconds to wait before each attempt to fetch the script from Slurm."""


def variables_for(script: Script | None) -> dict[str, str]:
    """Returns the variables that `slurm-ft submit` would have set, for a job submitted with plain sbatch."""
    if script is None:
        return {env.LINES: ""}
    return {env.LINES: shlex.join(script.run_args), env.SIGNAL: script.options.get("signal", "")}


def fetch_job_script(environ: Mapping[str, str]) -> Script | None:
    """Fetches the current job's batch script from Slurm. Returns None if there is none.

    Raises TryAgain if Slurm is unreachable, because ignoring the script would start the run with the wrong options.
    """
    job_id = environ.get("SLURM_JOB_ID")
    if not job_id:
        return None
    argv = ["scontrol", "write", "batch_script", job_id, "-"]
    reason = ""
    for delay in RETRY_DELAYS:
        time.sleep(delay)
        try:
            result = subprocess.run(argv, env=command_environment(environ), capture_output=True, timeout=30)
        except FileNotFoundError:
            return None
        except (OSError, subprocess.TimeoutExpired) as error:
            reason = str(error)
            continue
        if result.returncode == 0:
            return parse(result.stdout.decode(errors="replace"), Path("the job's script"))
        reason = " ".join(result.stderr.decode(errors="replace").split())
        if not SLURMCTLD_UNREACHABLE.search(reason):
            return None  # the job has no script, as with salloc
    raise TryAgain(
        f"cannot fetch the script of job {job_id} from Slurm: {reason}",
        "the run needs the script's # SLURM_FT lines; retry when Slurm responds",
    )
