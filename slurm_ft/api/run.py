"""Part of a split module."""

from __future__ import annotations

import asyncio
import html
import io
import os
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import replace
from pathlib import Path

from slurm_ft import control, errors
from slurm_ft.core import commits
from slurm_ft.core.events import Event
from slurm_ft.core.spec import RunSpec
from slurm_ft.files import read_json
from slurm_ft.observe import liveness, logs, report, runs, status
from slurm_ft.observe.job_failure import diagnose
from slurm_ft.observe.jobs import JobWatch
from slurm_ft.observe.report import Report
from slurm_ft.observe.status import Snapshot
from slurm_ft.observe.summary import exit_summary
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, cluster_of

POLL_SECONDS = 0.2
LAST_WORDS_SECONDS = 5.0


class Run:
    """A run that was submitted, wherever it runs and whoever submitted it.

    `attach` finds one by its folder, its name, its job's id, or `last`.
    """

    def __init__(self, folder: str | Path, job_id: str = "", since: int = 0, cluster: str = "") -> None:
        """What stands before the byte `since` of its log is of earlier sessions, which are over. `cluster` is where
        its job is on a site with several, if another than the one that is asked first."""
        self.paths = RunPaths(folder)
        self._job_id, self._since, self._cluster = job_id, since, cluster

    @classmethod
    def attach(cls, run: str | Path = "last", runs_folder: str | Path = "runs") -> Run:
        """Raises RunFolderError, with a hint that lists close names, when there is no such run."""
        return cls(runs.find(str(run), runs_folder, {}).root)

    @property
    def spec(self) -> RunSpec:
        """What was asked for."""
        return RunSpec.from_json(read_json(self.paths.spec))

    @property
    def job_id(self) -> str:
        """The Slurm job, `L<n>` for a run on this machine, or '' when it is not known yet."""
        return self._job_id or self.status().job_id

    @property
    def exit_code(self) -> int | None:
        """The exit code of a run that has ended, else None."""
        if not self._since:
            return self.status().ended
        if (start := liveness.session_start(self.paths, self._since)) is None:
            return None
        ending = liveness.ExitWatch(self.paths, start)
        ending.news()
        return ending.code

    def status(self) -> Snapshot:
        """The run as of now: its state and a row for each replica. Cheap: one small file."""
        return runs.read(self.paths, time.time()).snapshot

    def report(self) -> Report:
        """Its incidents, goodput and figures up to now, as `slurm-ft report` has them."""
        return report.of_run(self.paths)

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the end; gives the exit code. Raises TimeoutError after `timeout` seconds, and RunFailed, with
        the cause and the log's path, if the job ends before the run has started or finished."""
        give_up = None if timeout is None else time.monotonic() + timeout
        for _, code in self._news():
            if code is not None:
                self._await_last_words()
                return code
            if give_up is not None and time.monotonic() > give_up:
                raise TimeoutError(f"run {self.paths.root.name} has not ended within {timeout:g} s")
            time.sleep(POLL_SECONDS)
        if (code := self.exit_code) is None:
            slurm = SlurmClient(cluster=self._cluster or cluster_of(os.environ)) if self.job_id.isdigit() else None
            raise diagnose(self.paths, self.job_id, self._since, slurm)
        return code

    def result(self, timeout: float | None = None) -> Report:
        """Wait for the end and give the report.

        Raises the error that the exit code stands for, with the first failure and its traceback in it: RunFailed,
        TryAgain (75), Permanent (93), LaunchError (97); TimeoutError after `timeout` seconds.
        """
        code = self.wait(timeout)
        if code:
            kinds = (errors.TryAgain, errors.Permanent, errors.LaunchError)
            kind = next((kind for kind in kinds if kind.exit_code == code), errors.RunFailed)
            words = "\n".join(exit_summary(self.paths, code)) or f"run ended with exit code {code}"
            raise kind(words, f"see `slurm-ft report {self.paths.root}`")
        return self.report()

    def logs(self, replica: int = 0, rank: int = 0, attempt: int | None = None, lines: int | None = None) -> str:
        """What a rank has written, of its newest attempt if not told otherwise; the last `lines` of it if told.

        Raises RunFolderError, which lists what there is, when there is no such log.
        """
        out = io.BytesIO()
        logs.show(logs.find(self.paths, logs.LogTarget.parse(f"{replica}/{rank}", attempt)), out, lines)
        return out.getvalue().decode(errors="replace")

    async def events(self) -> AsyncIterator[Event]:
        """All its events, as they come, until it ends or is left by everybody."""
        attempts: dict[int | None, int] = {}
        for news, _ in self._news():
            for event in commits.expand(news, attempts):
                yield event
            await asyncio.sleep(POLL_SECONDS)

    def stop(self) -> None:
        """Ask it to stop in order; `wait` tells when it has."""
        control.stop(self.paths)

    def cancel(self) -> str:
        """End it now: scancel, or TERM to the head of a local run. Gives what was done. Raises RunFailed when there
        is nobody to end, TryAgain when Slurm does not answer."""
        snapshot = control.await_settled(self.paths, control.Deadline(control.CANCEL_SETTLE_TIMEOUT))
        code = None if liveness.is_held(self.paths, time.time()) else self.exit_code
        if self._since and self._job_id:  # what is there may still be of an earlier session
            snapshot = replace(snapshot, job_id=self._job_id)
        if code is not None and not control.pending_job(self.paths, snapshot, self._cluster):
            return f"it has ended already, with exit code {code}"
        return control.cancel(self.paths, control.plan_cancel(self.paths, snapshot), self._cluster)

    def _news(self) -> Iterator[tuple[list[Event], int | None]]:
        """What is new, again and again, with the exit code once the run has ended; ends with the run."""
        gone, last = self._gone(), False
        while (start := self._since and liveness.session_start(self.paths, self._since)) is None:
            if gone():
                return
            yield [], None
        ending = liveness.ExitWatch(self.paths, start)
        while ending.code is None and not last:
            last = gone()  # asked before reading: what was written up to then is given
            yield ending.news(), ending.code

    def _await_last_words(self) -> None:
        """The event of the end comes a moment before `state.json` says so, and what is asked next is read there."""
        give_up = time.monotonic() + LAST_WORDS_SECONDS
        while self.status().ended is None and time.monotonic() < give_up:
            time.sleep(POLL_SECONDS)

    def _gone(self) -> Callable[[], bool]:
        """Has everybody left the run? Of a Slurm job that has not begun, Slurm is asked now and then."""
        if not self._job_id.isdigit():
            return liveness.AbandonedCheck(self.paths)
        return JobWatch(self.paths, self._job_id, lambda words: None, cluster=self._cluster or cluster_of(os.environ))

    def __repr__(self) -> str:
        snapshot = self.status()
        step = f", step {snapshot.step}" if snapshot.step is not None else ""
        return f"<Run {self.paths.root.name}: {snapshot.state(self._alive(snapshot))}{step}>"

    def _repr_html_(self) -> str:
        """In a notebook: the table of `slurm-ft status`."""
        snapshot, now = self.status(), time.time()
        top = status.headline(snapshot, now, self._alive(snapshot))
        names = status.COLUMNS
        head = "".join(f"<th>{name}</th>" for name in names)
        cells = (status.values(row, now) for row in snapshot.replicas)
        body = "".join("<tr>" + "".join(f"<td>{html.escape(row[n])}</td>" for n in names) + "</tr>" for row in cells)
        return f"<p>{html.escape(top)}</p><table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>"

    def _alive(self, snapshot: Snapshot) -> bool | None:
        return liveness.is_alive(self.paths, snapshot, time.time())
