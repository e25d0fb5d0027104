"""The handle of a submitted run."""

from __future__ import annotations

import asyncio
import io
import os
import time
import warnings
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import replace
from pathlib import Path

from slurm_ft import errors
from slurm_ft.control import cancellation
from slurm_ft.control import commands as control
from slurm_ft.control.replacement import Replacement
from slurm_ft.core import commits
from slurm_ft.core.events import Event
from slurm_ft.core.spec import RunSpec
from slurm_ft.observe import liveness, logs, report, runs, status
from slurm_ft.observe.desertion import DesertedCheck
from slurm_ft.observe.jobs import JobWatch, diagnose, whole_run
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.observe.report import Report
from slurm_ft.observe.status import RunStatus
from slurm_ft.observe.summary import exit_summary, lost_events_warning
from slurm_ft.run_folder import outcome
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, cluster_of
from slurm_ft.submit.array_watch import ArrayWatch
from slurm_ft.util.files import read_json

POLL_SECONDS = 0.2
FINAL_STATE_TIMEOUT = 5.0
ERRORS_BY_EXIT_CODE = {kind.exit_code: kind for kind in (errors.TryAgain, errors.Permanent, errors.LaunchError)}


class Run:
    """The handle of a submitted run. Get one from `Cluster.submit` or `Run.attach`.

    Args:
        folder: The run folder.
        job_id: The Slurm job ID. Default: read from the run folder.
        since: Byte offset in `events.jsonl`. Events before it belong to earlier jobs and are ignored.
        cluster: The job's Slurm cluster on a multi-cluster site, if it is not the default one.

    Attributes:
        paths: The paths of the run's files. `paths.root` is the run folder.
    """

    def __init__(self, folder: str | Path, job_id: str = "", since: int = 0, cluster: str = "") -> None:
        self.paths = RunPaths(folder)
        self._job_id = job_id
        self._since = since
        self._cluster = cluster

    @classmethod
    def attach(cls, run: str | Path = "last", runs_folder: str | Path = "runs") -> Run:
        """Finds an existing run. Works in any process that can read the run folder.

        Args:
            run: The run folder, the run's name, its job ID, or `"last"` for the most recent run.
            runs_folder: Directory to search for a name, a job ID or `"last"`.

        Returns:
            The most recent run that matches.

        Raises:
            RunFolderError: No run matches. The hint lists similar names.
        """
        return cls(runs.find(str(run), runs_folder, {}).root)

    @property
    def spec(self) -> RunSpec:
        """The specification with which the run was submitted or last resumed."""
        return RunSpec.from_json(read_json(self.paths.spec))

    @property
    def job_id(self) -> str:
        """The Slurm job ID, `L<n>` for a local run, or an empty string if it is not known yet."""
        return self._job_id or self.status().job_id

    @property
    def exit_code(self) -> int | None:
        """The run's exit code, or None if it has not ended."""
        if not self._since:
            return self.status().ended
        if (start := liveness.session_start(self.paths, self._since)) is None:
            return None
        return outcome.exit_code(self.paths, start)

    def status(self) -> RunStatus:
        """Reads the current status. This usually reads one small file, so it is cheap enough to poll.

        Returns:
            The state of the run and of each replica.
        """
        return runs.read(self.paths, time.time()).status

    def report(self) -> Report:
        """Computes the report that `slurm-ft report` prints. Works during and after the run.

        Returns:
            The incidents, goodput and totals so far.
        """
        return report.of_run(self.paths)

    def wait(self, timeout: float | None = None) -> int:
        """Waits for the run to end. A run that several jobs share ends only when none of them will continue it.

        Args:
            timeout: Maximum time to wait, in seconds. None waits indefinitely.

        Returns:
            The run's exit code.

        Raises:
            TimeoutError: The timeout expired. The run continues.
            RunFailed: The job ended before the run started or finished. The message has the cause and the log's path.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        for _, code in self._poll():
            if code is not None:
                self._await_final_state()
                return code
            if deadline is not None and time.monotonic() > deadline:
                raise TimeoutError(f"run {self.paths.root.name} did not end within {timeout:g} s")
            time.sleep(POLL_SECONDS)
        if (code := self.exit_code) is None:
            slurm = SlurmClient(cluster=self._cluster or cluster_of(os.environ)) if self.job_id.isdigit() else None
            raise diagnose(self.paths, self.job_id, self._since, slurm)
        return code

    def result(self, timeout: float | None = None) -> Report:
        """Waits for the run to end, and raises with its first failure and traceback unless it succeeded.

        Args:
            timeout: Maximum time to wait, in seconds. None waits indefinitely.

        Returns:
            The final report.

        Raises:
            TryAgain: Exit code 75. The run can be resumed.
            Permanent: Exit code 93. The run would fail again in the same way.
            LaunchError: Exit code 97. The run could not be launched.
            RunFailed: Any other nonzero exit code, or the job ended before the run finished.
            TimeoutError: The timeout expired. The run continues.
        """
        code = self.wait(timeout)
        if code:
            kind = ERRORS_BY_EXIT_CODE.get(code, errors.RunFailed)
            message = "\n".join(exit_summary(self.paths, code)) or f"run ended with exit code {code}"
            raise kind(message, f"see `slurm-ft report {self.paths.root}`")
        if warning := lost_events_warning(self.paths, ledger_of(self.paths), code):
            warnings.warn(warning, RuntimeWarning, stacklevel=2)
        return self.report()

    def logs(self, replica: int = 0, rank: int = 0, attempt: int | None = None, lines: int | None = None) -> str:
        """Reads the log of one rank.

        Args:
            replica: The replica number.
            rank: The rank within the replica.
            attempt: The attempt, counting from 1. Default: the latest.
            lines: Return only this many lines from the end. Default: the whole log.

        Returns:
            The rank's stdout and stderr.

        Raises:
            RunFolderError: The log does not exist. The hint lists the available logs.
        """
        out = io.BytesIO()
        logs.show(logs.find(self.paths, logs.LogTarget.parse(f"{replica}/{rank}", attempt)), out, lines)
        return out.getvalue().decode(errors="replace")

    async def events(self) -> AsyncIterator[Event]:
        """Follows the event log until the run ends or its job is gone.

        Yields:
            Past events first, then new events as they are written.
        """
        attempts: dict[int | None, int] = {}
        for events, _ in self._poll():
            for event in commits.expand(events, attempts):
                yield event
            await asyncio.sleep(POLL_SECONDS)

    def stop(self) -> None:
        """Requests a graceful stop, in which ranks save a checkpoint if they can. Returns immediately; see `wait`.

        Raises:
            RunFolderError: The run folder is not writable.
        """
        own_job = [self._job_id] if self._job_id.isdigit() else []
        control.stop(self.paths, [*own_job, *control.jobs_to_stop(self.paths, self.status())])

    def replace(self, node: str, *, force: bool = False, wait: bool = True) -> dict[str, str]:
        """Moves a node's ranks to a spare node at a step boundary, without losing an update.

        Args:
            node: A node name, or a hostlist such as `"gpu[17,20]"`.
            force: If the program cannot save on request, restart it from its last checkpoint.
            wait: Wait until the ranks train again. With False, return once the run has accepted the request.

        Returns:
            The spare node that has replaced each node. Empty without `wait`.

        Raises:
            UsageError: The run has no ranks on such a node.
            RunFailed: The run is not running, has no spare node, or could not save its state. It is not interrupted.
        """
        replacement = Replacement.of(self.paths, node)
        for _ in replacement.request(force):
            if not wait:
                break
        return replacement.spares

    def cancel(self) -> str:
        """Ends the run immediately, with scancel or, for a local run, by sending SIGTERM to its head process.

        Returns:
            The message that describes what was done.

        Raises:
            RunFailed: The run has no known job or head process.
            TryAgain: Slurm did not respond.
            UsageError: The run is on Kubernetes, or is a local run on another machine.
        """
        run_status = control.await_settled(self.paths, control.Deadline(control.CANCEL_SETTLE_TIMEOUT), self._cluster)
        code = None if liveness.is_held(self.paths, time.time()) else self.exit_code
        if self._since and self._job_id:  # state.json may still describe an earlier job
            queued = None if code is None else run_status.queued
            run_status = replace(run_status, job_id=self._job_id, queued=queued)
        if code is not None and not control.pending_job(self.paths, run_status):
            ended = f"the run already ended with exit code {code}"
            plan = cancellation.leftovers(self.paths, run_status, self._cluster)
            return f"{ended}; {cancellation.cancel(self.paths, plan, self._cluster)}" if plan.jobs else ended
        plan = cancellation.plan_cancel(self.paths, run_status, self._cluster)
        return cancellation.cancel(self.paths, plan, self._cluster)

    def _poll(self) -> Iterator[tuple[list[Event], int | None]]:
        """Yields the new events and the exit code (None while running) on each iteration, until the run ends."""
        gone = self._abandoned_check()
        last = False
        while (start := self._session_start()) is None:
            if gone():
                return
            yield [], None
        watch = liveness.ExitWatch(self.paths, start)
        while watch.code is None and not last:
            last = gone()  # check before reading, so that no final event is missed
            yield watch.poll(), watch.code

    def _session_start(self) -> int | None:
        """Returns the offset of this job's first event, or None if the job has not started the run yet."""
        if not self._since:
            return 0
        return liveness.session_start(self.paths, self._since)

    def _await_final_state(self) -> None:
        """Waits for `state.json` to show the end. It lags the event log, and `status` reads it."""
        deadline = time.monotonic() + FINAL_STATE_TIMEOUT
        while self.status().ended is None and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)

    def _abandoned_check(self) -> Callable[[], bool]:
        """Returns a function that checks whether the run's job or head process is gone."""
        if not self._job_id.isdigit():
            return DesertedCheck(self.paths)
        watch = ArrayWatch if runs.is_shared(self.paths) else JobWatch
        return watch(self.paths, self._job_id, lambda message: None, cluster=self._cluster or cluster_of(os.environ))

    def __repr__(self) -> str:
        run_status = self.status()
        step = f", step {run_status.step}" if run_status.step is not None else ""
        return f"<Run {self.paths.root.name}: {run_status.state(self._alive(run_status))}{step}>"

    def _repr_html_(self) -> str:
        """Renders the `slurm-ft status` table in a notebook."""
        import html  # late, because a project can have a file of this name

        run_status = whole_run(self.paths, self.status(), ledger_of(self.paths), self._cluster)
        now = time.time()
        headline = status.headline(run_status, now, self._alive(run_status))
        names = status.COLUMNS
        head = "".join(f"<th>{name}</th>" for name in names)
        cells = (status.values(row, now) for row in run_status.replicas)
        body = "".join("<tr>" + "".join(f"<td>{html.escape(row[n])}</td>" for n in names) + "</tr>" for row in cells)
        return f"<p>{html.escape(headline)}</p><table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>"

    def _alive(self, run_status: RunStatus) -> bool | None:
        return liveness.is_alive(self.paths, run_status, time.time())
