"""Follows a submitted run across requeues and chained jobs."""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Callable
from functools import partial

import click

from slurm_ft.control import commands as control
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.head import requeue
from slurm_ft.head.continuation import wait_for_next_job, wait_for_resume
from slurm_ft.launch.clusters import backend_of
from slurm_ft.observe import liveness, runs
from slurm_ft.observe.following import POLL_SECONDS, follow
from slurm_ft.observe.job_failure import diagnose
from slurm_ft.observe.jobs import JobWatch
from slurm_ft.observe.summary import exit_summary
from slurm_ft.run_folder.event_log import log_size
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.queue_folder import await_run_folder

DETACHED = "detached from the run"
COLUMNS = 120


def follow_run(
    paths: RunPaths,
    job_id: str,
    cluster: str,
    slurm_cluster: str = "",
    since: int = 0,
    verbose: bool = False,
    is_script: bool = False,
) -> int:
    """Follows the run and returns its exit code. Events before byte offset `since` belong to earlier jobs.

    The job of a script may choose another folder than `paths`.
    """
    submitted_at = time.time()
    uses_slurm = backend_of(cluster).uses_slurm
    gone: Callable[[], bool] = _watch(paths, job_id, slurm_cluster) if uses_slurm else liveness.AbandonedCheck(paths)
    terminal = sys.stderr.isatty() and sys.stdin.isatty()
    history: int | None = None
    while True:
        try:
            chosen = await_run_folder(paths, job_id, submitted_at, gone) if is_script else paths
            if chosen.root != paths.root:
                click.echo(f"the job's run folder is {chosen.root}", err=True)
                paths = chosen
                end = log_size(paths.events)
                start = liveness.session_start(paths, 0, job_id)
                since = end if start is None else start
                gone = _watch(paths, job_id, slurm_cluster)
                is_script = False
            since = _await_start(paths, since, gone) if since else 0
            code = follow(
                paths,
                sys.stdout,
                sys.stdout.isatty(),
                gone,
                history=history,
                since=since,
                verbose=verbose,
                columns=COLUMNS,
                summary_follows=True,
            )
            next_job = _next_job(paths, job_id, code, slurm_cluster, since) if uses_slurm else ""
        except KeyboardInterrupt:
            history = 0  # what was shown is not shown again
            answer = click.prompt("\nstop the run, leave it running, or keep watching?", default="leave", err=True,
                                  type=click.Choice(["stop", "leave", "watch"])) if terminal else "leave"  # fmt: skip
            if answer == "watch":
                continue
            if answer == "stop":
                control.stop(paths, [job_id, *requeue.links_after(paths, job_id)] if uses_slurm else [])
                continue
            click.echo(f"{DETACHED}; reattach with `slurm-ft status {paths.root} --follow`", err=True)
            return 128 + signal.SIGINT
        if next_job:
            job_id = next_job
            history = 0
            gone = _watch(paths, next_job, slurm_cluster)
            continue
        if code is None:
            raise diagnose(paths, job_id, since, SlurmClient(cluster=slurm_cluster) if uses_slurm else None)
        for line in exit_summary(paths, code):
            click.echo(line, err=True)
        return code


def _await_start(paths: RunPaths, since: int, gone: Callable[[], bool]) -> int:
    """Returns where the new job's events begin, or the end of the log if the job is gone without any."""
    while (start := liveness.session_start(paths, since)) is None:
        end = log_size(paths.events)
        if gone():
            return liveness.session_start(paths, since) or end
        time.sleep(POLL_SECONDS)
    return start


def _watch(paths: RunPaths, job_id: str, slurm_cluster: str) -> JobWatch:
    return JobWatch(paths, job_id, partial(click.echo, err=True), cluster=slurm_cluster)


def _next_job(paths: RunPaths, job_id: str, code: int | None, slurm_cluster: str, since: int) -> str:
    """Returns the ID of the job that continues the run, or ''. `code` is None if this job recorded no exit code."""
    if code is None:  # the next job in a chain starts regardless of how this one ended
        link = next(iter(requeue.links_after(paths, job_id)), "")
        if link:
            click.echo(diagnose(paths, job_id, since, SlurmClient(cluster=slurm_cluster)).message, err=True)
            click.echo(requeue.describe_continuation(link, job_id), err=True)
        return link
    if code != EXIT_TRY_AGAIN:
        return ""
    # The next job may have started before this one's end was noticed; then the exit code is that job's.
    ended = runs.read(paths, time.time()).status.job_id or job_id
    continuation = wait_for_next_job(paths, ended, lambda: False)
    if continuation is None:
        return ""
    next_job, message = continuation
    click.echo(message, err=True)
    if wait_for_resume(paths, _watch(paths, next_job, slurm_cluster)):
        return next_job
    diagnose(paths, next_job, log_size(paths.events), SlurmClient(cluster=slurm_cluster)).show()
    return ""
