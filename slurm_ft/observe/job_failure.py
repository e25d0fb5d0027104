"""Explains a job that has ended without its run recording why, from Slurm's state and the job's logs."""

from __future__ import annotations

import os
from pathlib import Path

from slurm_ft.errors import RunFailed
from slurm_ft.observe import liveness, text
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.postmortem import tail
from slurm_ft.slurm.client import JobView, SlurmClient, Unknown


def diagnose(paths: RunPaths, job_id: str, since: int, slurm: SlurmClient | None) -> RunFailed:
    """Returns the error to show. The job's events begin at byte `since`; `slurm` is None for a local run."""
    started = liveness.session_start(paths, since) is not None
    if slurm is None:
        cause = "its head process was killed or has crashed"
        logs = [paths.head_log, paths.controller_log]
    else:
        cause = _cause(slurm, job_id)
        logs = slurm.log_files(job_id)
    what = "ended before its run finished" if started else "ended before its run started"
    lines = [f"job {job_id} {what}: {cause}"]
    lines += [line for log in logs for line in _excerpt(log)]
    if started:
        hint = f"see `slurm-ft explain {paths.root}`; submit again with --run-dir {paths.root} to resume"
    else:
        hint = "" if logs else f"the job's log is its --output file, or .submitit/{job_id}_0_log.err in the runs folder"
    return RunFailed("\n".join(lines), hint)


def _cause(slurm: SlurmClient, job_id: str) -> str:
    view = slurm.job(job_id)
    if isinstance(view, JobView):
        state = f"{view.state.state.name} on {view.nodelist}" if view.nodelist else view.state.state.name
        return f"{state} ({view.end_reason})" if view.end_reason else state
    why = "no longer lists it" if isinstance(view, Unknown) else f"did not respond ({view.reason})"
    return f"Slurm {why}; `sacct -j {job_id}` shows its state"


def _excerpt(log: Path) -> list[str]:
    if lines := tail(log).splitlines():
        return [f"log: {log}", *(f"    {text.clean(line)}" for line in lines)]
    return [f"log: {log} ({'empty' if os.path.exists(log) else 'not created, or not visible from this node'})"]
