"""The Python API: what `slurm-ft submit`, `status`, `logs`, `report` and `stop` do, for programs and notebooks.

    import slurm_ft

    with slurm_ft.Cluster("slurm", partition="gpu", time="8:00:00") as cluster:
        run = cluster.submit(slurm_ft.RunSpec("titan", slurm_ft.ReplicaSpec(("python", "train.py")), replicas=4))
        report = run.result()

    run = slurm_ft.Run.attach("last")        # from another process, or after the notebook died

A run lives by itself, in its job or in the background of this machine; `Run` only reads its folder and writes
requests into it. So nothing is lost with the process that submitted it.
"""

from __future__ import annotations

import asyncio
import html
import io
import os
import shutil
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import replace
from pathlib import Path
from types import TracebackType

from slurm_ft import config, errors
from slurm_ft.agent.command import check_launcher
from slurm_ft.core import commits
from slurm_ft.core.events import Event, written
from slurm_ft.core.spec import Budget, Policy, ReplicaSpec, RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.observe import logs, report, requests, runs, status
from slurm_ft.observe.explain import last_words
from slurm_ft.observe.job_failure import diagnose
from slurm_ft.observe.report import Report
from slurm_ft.observe.runs import JobWatch
from slurm_ft.observe.status import Snapshot
from slurm_ft.paths import RunPaths, read_json
from slurm_ft.slurm.client import SlurmClient, cluster_of
from slurm_ft.submit import local_run, slurm_job
from slurm_ft.submit.starting_point import announce
from slurm_ft.submit.titan_check import check_titan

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
        if (start := runs.session_start(self.paths, self._since)) is None:
            return None
        ending = runs.RunEnding(self.paths, start)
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
            words = "\n".join(last_words(self.paths, code)) or f"run ended with exit code {code}"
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
            for event in commits.each(news, attempts):
                yield event
            await asyncio.sleep(POLL_SECONDS)

    def stop(self) -> None:
        """Ask it to stop in order; `wait` tells when it has."""
        requests.stop(self.paths)

    def cancel(self) -> str:
        """End it now: scancel, or TERM to the head of a local run. Gives what was done. Raises RunFailed when there
        is nobody to end, TryAgain when Slurm does not answer."""
        snapshot = requests.settled(self.paths, requests.Patience(requests.SETTLES_FOR_CANCEL))
        code = None if runs.is_held(self.paths, time.time()) else self.exit_code
        if self._since and self._job_id:  # what is there may still be of an earlier session
            snapshot = replace(snapshot, job_id=self._job_id)
        if code is not None and not requests.waits_in(self.paths, snapshot, self._cluster):
            return f"it has ended already, with exit code {code}"
        return requests.cancel(self.paths, requests.plan_cancel(self.paths, snapshot), self._cluster)

    def _news(self) -> Iterator[tuple[list[Event], int | None]]:
        """What is new, again and again, with the exit code once the run has ended; ends with the run."""
        gone, last = self._gone(), False
        while (start := self._since and runs.session_start(self.paths, self._since)) is None:
            if gone():
                return
            yield [], None
        ending = runs.RunEnding(self.paths, start)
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
            return runs.Gone(self.paths)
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
        return runs.is_alive(self.paths, snapshot, time.time())


KINDS = ("auto", "slurm", "local")
FROM_SETTINGS = ("time", "partition", "account", "qos", "gpus_per_node", "cpus_per_node", "mem")


class Cluster:
    """Submits runs.

    `kind` is `slurm`, `local` (this machine, no Slurm) or `auto` (Slurm where sbatch is found). Whatever else is
    given by name is an option of sbatch's, with underscores (`partition="gpu"`, `gpus_per_node=8`,
    `time="8:00:00"`, `exclusive=True`); settings of the site, the user and the project stand below it, as they do
    below the options of `slurm-ft submit`. A `local` cluster takes none and passes them over, so that one line
    changes where a program runs.

    As a context manager it waits at the end of the block for the runs that were submitted in it, and stops
    those that still run when the block is left by an exception. Without `with`, runs are left to themselves.
    """

    def __init__(
        self,
        kind: str = "auto",
        *,
        runs: str | Path = "runs",
        setup: tuple[str, ...] = (),
        shared: bool = False,
        **options: str | int | bool | None,
    ) -> None:
        """`runs` is the folder for run folders; `setup` are shell lines for the job; `shared` says that a run
        folder whose place looks local is shared. Raises UsageError for a kind that there is not, and where sbatch
        is missing."""
        if kind not in KINDS:
            raise UsageError(f"`{kind}` is no kind of cluster", f"one of {', '.join(KINDS)}")
        found = shutil.which("sbatch") is not None
        if kind == "slurm" and not found:
            raise UsageError("there is no sbatch here", 'log in to a cluster, or use Cluster("local")')
        self.kind = ("slurm" if found else "local") if kind == "auto" else kind
        self._runs, self._setup, self._shared = Path(runs), setup, shared
        self._options = options
        self._submitted: list[Run] = []

    def submit(self, spec: RunSpec, run_dir: str | Path | None = None) -> Run:
        """Submit a run; returns as soon as it is queued, or has started on this machine.

        Raises SpecError with all that is wrong with the spec, UsageError, TryAgain or LaunchError with Slurm's
        words, RunFolderError when `run_dir` holds an unrelated training.
        """
        spec = replace(spec, cluster=self.kind).validate()
        check_launcher(spec.replica)
        check_titan(spec.replica, spec.replicas)
        folder = None if run_dir is None else str(run_dir)
        announce(spec, self._runs, folder)
        since = written(RunPaths(folder).events) if folder and "%j" not in folder else 0
        if self.kind == "local":
            submitted = local_run.start(spec, local_run.place_for(spec, self._runs, folder))
        else:
            settings = config.settings(os.environ, Path.cwd())
            below = {name: value for name, value in settings.defaults().items() if name in FROM_SETTINGS}
            named, flags = _sbatch_words({**below, **self._options})
            job = slurm_job.prepare(spec, self._runs, folder, named, flags, self._setup, settings)
            submitted = slurm_job.to_slurm(job, self._shared)
        run = Run(submitted.paths.root, submitted.job_id, since, submitted.cluster)
        self._submitted.append(run)
        return run

    def __enter__(self) -> Cluster:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        left = [run for run in self._submitted if run.exit_code is None]
        if error is not None:
            for run in left:
                run.stop()
        for run in left:
            run.wait()

    def __repr__(self) -> str:
        return f"<Cluster {self.kind}: {len(self._submitted)} runs submitted>"


def _sbatch_words(options: dict[str, str | int | bool | None]) -> tuple[dict[str, str | int | None], list[str]]:
    """sbatch's options that have a value, by name, and the flags."""
    named: dict[str, str | int | None] = {}
    flags = []
    for name, value in options.items():
        word = {"cpus_per_node": "cpus-per-task"}.get(name, name.replace("_", "-"))
        if value is True:
            flags.append(f"--{word}")
        elif value is not None and value is not False:  # 0 is a value
            named[word] = value
    return named, flags


__all__ = ["Budget", "Cluster", "Policy", "ReplicaSpec", "Run", "RunSpec"]
