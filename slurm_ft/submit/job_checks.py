"""Gives a job that plain sbatch or salloc has started the warnings that `slurm-ft submit` would have given.

Without Slurm's accounting, the options on sbatch's command line are invisible, so only the script's options count.
"""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Mapping
from dataclasses import replace

from slurm_ft.core.spec import Policy
from slurm_ft.errors import SlurmFTError
from slurm_ft.slurm.client import JobView, SlurmClient
from slurm_ft.slurm.job_signals import parse_signal
from slurm_ft.submit.scripts import sbatch_lines
from slurm_ft.submit.scripts.script import Script
from slurm_ft.submit.scripts.script_checks import script_warnings
from slurm_ft.submit.shared_script import sharing_warnings
from slurm_ft.submit.time_limit import is_fatal, warning_seconds

UNLIMITED_SECONDS = 365 * 24 * 3600
"""Slurm may show this limit for a job that has none."""


def plain_job_warnings(script: Script | None, nodes: int, policy: Policy, environ: Mapping[str, str]) -> list[str]:
    """Returns warnings about the options of the current job. `script` is None in an allocation from salloc."""
    script_options = script.options if script else {}
    options = {**script_options, **sbatch_lines.options_from_environ(environ)}
    if "SLURM_OPEN_MODE" in environ:
        options["open-mode"] = environ["SLURM_OPEN_MODE"]
    has_timer = "signal" in script_options or policy.is_shared  # its jobs always watch their limits
    needs_signal = not has_timer and _has_time_limit(options, environ)
    # Slurm shows some options only in its accounting. That query is saved for the jobs that need it.
    needs_query = needs_signal or (nodes > 1 and _lacking(options, script, nodes, policy))
    typed = typed_options(environ) if needs_query else {}
    options |= typed or {}
    warnings = []
    if script is not None:
        with contextlib.suppress(SlurmFTError):  # an invalid value that the command line has overridden
            warnings += script_warnings(replace(script, options=options), warning_seconds(policy))
    lacking = _lacking(options, script, nodes, policy)
    knows_options = typed is not None or bool(script_options)  # not with --wrap
    if lacking and knows_options:
        subject = "the script has" if typed is None else "the job has"
        remedy = "add that as an #SBATCH line, or use `slurm-ft submit`" if script else "pass that to salloc"
        warnings.append(f"{subject} {', and '.join(lacking)}: {remedy}")
    if script is not None and policy.is_shared:
        warnings += sharing_warnings(replace(script, options=options), policy.jobs)
    if needs_signal and not _stops_run_in_time(options.get("signal", ""), environ):
        warnings.append(_missing_signal_warning(script, policy))
    return warnings


def _has_time_limit(options: Mapping[str, str], environ: Mapping[str, str]) -> bool:
    """Returns whether the job has a time limit, which may also come from the command line, the partition or the QOS."""
    with contextlib.suppress(SlurmFTError):
        job = SlurmClient(environ=environ).job(environ["SLURM_JOB_ID"])
        if isinstance(job, JobView):
            return isinstance(job.time_limit, int) and job.time_limit < UNLIMITED_SECONDS
    return "time" in options


def _stops_run_in_time(value: str, environ: Mapping[str, str]) -> bool:
    """Returns whether a --signal from the command line works, although the head does not know of it."""
    job_signal = parse_signal(value)
    if job_signal is None or not job_signal.batch:
        return False
    return job_signal.number in (signal.SIGUSR1, signal.SIGUSR2) and not is_fatal(job_signal, environ)


def _missing_signal_warning(script: Script | None, policy: Policy) -> str:
    if script is None:
        return "the run will not save at this allocation's time limit: use `slurm-ft stop` first, or `slurm-ft submit`"
    return (
        "the script has no --signal, so the time limit would end the run without a save or a requeue: add "
        f"`#SBATCH --signal=B:USR2@{warning_seconds(policy)} --requeue --open-mode=append`, or use `slurm-ft submit`"
    )


def _lacking(options: Mapping[str, str], script: Script | None, nodes: int, policy: Policy) -> list[str]:
    """Describes the missing options that matter to this job."""
    lacking = []
    if nodes > 1 and options.get("no-kill", "off").lower() == "off":
        lacking.append("no --no-kill, so Slurm ends it when a node fails")
    if script is None:
        return lacking
    may_be_requeued = policy.requeue and (nodes > 1 or "signal" in options or policy.is_shared)
    if may_be_requeued and "open-mode" not in options:
        lacking.append("no --open-mode=append, so a requeue may overwrite this log")
    return lacking


def typed_options(environ: Mapping[str, str]) -> dict[str, str] | None:
    """Returns the options on the command line that has submitted the job, or None if Slurm does not know it."""
    try:
        line = SlurmClient(environ=environ).submit_line(environ["SLURM_JOB_ID"])
    except SlurmFTError:
        return None
    return sbatch_lines.parse_options(line.split()[1:]) if line else None
