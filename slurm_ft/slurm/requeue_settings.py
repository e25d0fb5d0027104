"""The settings of a site and of a job that decide how a preemption or a requeue affects a run."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping
from pathlib import Path

from slurm_ft.errors import UsageError

CONFIGLESS_DIRECTORY = Path("/run/slurm/conf")
"""Where slurmd keeps the configuration files that it has fetched from slurmctld."""
EXPEDITE_PROBLEM = (
    "with --requeue=expedite, Slurm requeues and holds a job that exits with an error, so a failed run stays in the "
    "queue, and blocks the jobs that depend on it"
)
EXPEDITE_HINT = "write --requeue; slurm-ft then requeues the job itself when it lacks nodes"


def preemption_signals_all(settings: Mapping[str, str]) -> bool:
    """Returns whether jobs may be preempted with a SIGTERM to all their processes, and not only to each job step's
    tasks. `settings` are those of `scontrol show config`."""
    if settings.get("PreemptType", "") in ("", "preempt/none"):
        return False
    if settings.get("ProctrackType") != "proctrack/cgroup":
        return settings.get("ProctrackType") == "proctrack/linuxproc"
    # scontrol does not show this setting.
    for directory in (CONFIGLESS_DIRECTORY, Path(settings.get("SLURM_CONF", "")).parent):
        with contextlib.suppress(OSError):
            text = (directory / "cgroup.conf").read_text(errors="replace")
            return bool(re.search(r"^[^#\n]*\bSignalChildrenProcesses\s*=\s*(yes|true|1)\b", text, re.I | re.M))
    return False


def refuse_expedite(options: Mapping[str, str]) -> None:
    """Raises UsageError if these sbatch options request an expedited requeue.

    Slurm 25.11 has that option. It would gain little, because `--no-kill` keeps the job when a node fails.
    """
    if options.get("requeue", "").lower() == "expedite":
        raise UsageError(EXPEDITE_PROBLEM, EXPEDITE_HINT)
