"""Gives a job that plain sbatch or salloc has started the warnings that `slurm-ft submit` would have given."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import replace

from slurm_ft.core.spec import Policy
from slurm_ft.errors import SlurmFTError
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.scripts import sbatch_lines
from slurm_ft.submit.scripts.script import Script
from slurm_ft.submit.scripts.script_checks import script_warnings
from slurm_ft.submit.time_limit import warning_seconds


def plain_job_warnings(script: Script | None, nodes: int, policy: Policy, environ: Mapping[str, str]) -> list[str]:
    """`script` is None in an allocation from salloc."""
    options = {**(script.options if script else {}), **sbatch_lines.options_from_environ(environ)}
    if "SLURM_OPEN_MODE" in environ:
        options["open-mode"] = environ["SLURM_OPEN_MODE"]
    # Slurm shows some options only in its accounting. That query is saved for the jobs that need it.
    typed = _typed_options(environ) if nodes > 1 and _lacking(options, script, nodes, policy) else {}
    options |= typed or {}
    warnings = []
    if script is not None:
        with contextlib.suppress(SlurmFTError):  # an invalid value that the command line has overridden
            warnings += script_warnings(replace(script, options=options), warning_seconds(policy))
    lacking = _lacking(options, script, nodes, policy)
    knows_options = typed is not None or (script is not None and bool(script.options))  # not with --wrap
    if lacking and knows_options:
        subject = "the script has" if typed is None else "the job has"
        remedy = "add that as an #SBATCH line, or use `slurm-ft submit`" if script else "pass that to salloc"
        warnings.append(f"{subject} {', and '.join(lacking)}: {remedy}")
    return warnings


def _lacking(options: Mapping[str, str], script: Script | None, nodes: int, policy: Policy) -> list[str]:
    """Describes the missing options that matter to this job."""
    lacking = []
    if nodes > 1 and options.get("no-kill", "off").lower() == "off":
        lacking.append("no --no-kill, so Slurm ends it when a node fails")
    if script is None:
        return lacking
    if nodes > 1 and "signal" not in options and "time" in options:
        lacking.append(f"no --signal=B:USR2@{warning_seconds(policy)}, so it cannot save before its time limit")
    may_be_requeued = policy.requeue and (nodes > 1 or "signal" in options)
    if may_be_requeued and "open-mode" not in options:
        lacking.append("no --open-mode=append, so a requeue may overwrite this log")
    return lacking


def _typed_options(environ: Mapping[str, str]) -> dict[str, str] | None:
    """Returns the options on the command line that has submitted the job, or None if Slurm does not know it."""
    line = ""
    with contextlib.suppress(SlurmFTError):
        line = SlurmClient(environ=environ).submit_line(environ["SLURM_JOB_ID"])
    return sbatch_lines.parse_options(line.split()[1:]) if line else None
