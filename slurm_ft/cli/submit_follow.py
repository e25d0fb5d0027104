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
from slurm_ft.observe.jobs import JobWatch, diagnose
from slurm_ft.observe.summary import exit_summary
from slurm_ft.run_folder.event_log import log_size
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.array_watch import ArrayWatch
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
    is_shared: bool = False,
) -> int:
    """Follows the run and returns its exit code. Events before byte offset `since` belong to earlier jobs.

    The job of a script may choose another folder than `paths`. For a shared run, `job_id` is the array's.
    """
    return _RunFollower(paths, job_id, cluster, slurm_cluster, since, verbose, is_script, is_shared).follow()


class _RunFollower:
    """Prints a run's events, one job after the other. Its fields let it continue where Ctrl-C has interrupted it."""

    def __init__(
        self,
        paths: RunPaths,
        job_id: str,
        cluster: str,
        slurm_cluster: str,
        since: int,
        verbose: bool,
        is_script: bool,
        is_shared: bool,
    ) -> None:
        self._is_shared = is_shared
        self._submitted_at = time.time()
        self._uses_slurm = backend_of(cluster).uses_slurm
        self._slurm_cluster = slurm_cluster
        self._verbose = verbose
        self._paths = paths
        self._may_change_folder = is_script
        self._job_id = job_id
        self._since = since
        self._history: int | None = None  # how many past events to print: all at first, and none a second time
        self._gone: Callable[[], bool] = self._watch(job_id) if self._uses_slurm else liveness.AbandonedCheck(paths)
        self._can_prompt = sys.stderr.isatty() and sys.stdin.isatty()

    def follow(self) -> int:
        while True:
            try:
                code = self._follow_job()
                next_job = self._next_job(code)
            except KeyboardInterrupt:
                self._history = 0
                if self._stays_after_interrupt():
                    continue
                click.echo(f"{DETACHED}; reattach with `slurm-ft status {self._paths.root} --follow`", err=True)
                return 128 + signal.SIGINT
            if not next_job:
                return self._finish(code)
            self._job_id = next_job
            self._history = 0
            self._gone = self._watch(next_job)

    def _follow_job(self) -> int | None:
        """Prints the current job's events. Returns its exit code, or None if it has recorded none."""
        if self._may_change_folder:
            self._await_folder()
        if self._since:
            self._since = _await_start(self._paths, self._since, self._gone)
        return follow(
            self._paths,
            sys.stdout,
            sys.stdout.isatty(),
            self._gone,
            history=self._history,
            since=self._since,
            verbose=self._verbose,
            columns=COLUMNS,
            summary_follows=True,
            awaits_tasks=True,
        )

    def _await_folder(self) -> None:
        """Waits until a script's job has chosen its run folder, and switches to that folder."""
        chosen = await_run_folder(self._paths, self._job_id, self._submitted_at, self._gone)
        if chosen.root == self._paths.root:
            return
        click.echo(f"the job's run folder is {chosen.root}", err=True)
        self._paths = chosen
        end = log_size(chosen.events)
        start = liveness.session_start(chosen, 0, self._job_id)
        self._since = end if start is None else start
        self._gone = self._watch(self._job_id)
        self._may_change_folder = False

    def _stays_after_interrupt(self) -> bool:
        """Asks the user what Ctrl-C means, and stops the run if that is the answer. Returns whether to follow on."""
        if not self._can_prompt:
            return False
        choices = click.Choice(["stop", "leave", "watch"])
        answer: str = click.prompt(
            "\nstop the run, leave it running, or keep watching?", default="leave", err=True, type=choices
        )
        if answer == "stop":
            jobs = [self._job_id, *requeue.links_after(self._paths, self._job_id)] if self._uses_slurm else []
            control.stop(self._paths, jobs)
        return answer in ("stop", "watch")

    def _next_job(self, code: int | None) -> str | None:
        """Returns the ID of the job that continues the run after one that has ended with `code`, if there is one."""
        if not self._uses_slurm or self._is_shared:  # `follow` has waited for all tasks
            return None
        if code is None:
            return self._next_in_chain()
        if code == EXIT_TRY_AGAIN:
            return self._await_continuation()
        return None

    def _next_in_chain(self) -> str | None:
        """Returns the next job of a chain, which starts regardless of how this one has ended."""
        links = requeue.links_after(self._paths, self._job_id)
        if not links:
            return None
        click.echo(diagnose(self._paths, self._job_id, self._since, self._client()).message, err=True)
        click.echo(requeue.describe_continuation(links[0], self._job_id), err=True)
        return links[0]

    def _await_continuation(self) -> str | None:
        """Waits until a requeued or chained job has resumed the run, and returns its ID. Returns None if none does."""
        # The next job may have started before this one's end was noticed; then the exit code is that job's.
        ended = runs.read(self._paths, time.time()).status.job_id or self._job_id
        continuation = wait_for_next_job(self._paths, ended, lambda: False)
        if continuation is None:
            return None
        next_job, message = continuation
        click.echo(message, err=True)
        if wait_for_resume(self._paths, self._watch(next_job)):
            return next_job
        diagnose(self._paths, next_job, log_size(self._paths.events), self._client()).show()
        return None

    def _finish(self, code: int | None) -> int:
        """Prints the run's summary and returns `code`. Without a code, raises an error that says why the job ended."""
        if code is None:
            raise diagnose(self._paths, self._job_id, self._since, self._client())
        for line in exit_summary(self._paths, code):
            click.echo(line, err=True)
        return code

    def _watch(self, job_id: str) -> JobWatch:
        watch = ArrayWatch if self._is_shared else JobWatch
        return watch(self._paths, job_id, partial(click.echo, err=True), cluster=self._slurm_cluster)

    def _client(self) -> SlurmClient | None:
        return SlurmClient(cluster=self._slurm_cluster) if self._uses_slurm else None


def _await_start(paths: RunPaths, since: int, gone: Callable[[], bool]) -> int:
    """Returns where the new job's events begin, or the end of the log if the job is gone without any."""
    while (start := liveness.session_start(paths, since)) is None:
        end = log_size(paths.events)
        if gone():
            return liveness.session_start(paths, since) or end
        time.sleep(POLL_SECONDS)
    return start
