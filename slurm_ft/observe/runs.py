"""Finds runs and reads their folders, whatever state those are in. Nothing here writes.

A run folder is one that holds `run.json`, `events.jsonl` or `state.json`. RUN on the command line is a folder,
a run's name, a job id or `last`; without it $SLURM_FT_RUN, then $SLURM_JOB_ID, then `last` is meant. Of
several runs that fit, the newest is taken.
"""

from __future__ import annotations

import contextlib
import difflib
import os
import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from slurm_ft import env, lease
from slurm_ft.controller.requeue import links_after
from slurm_ft.core import events
from slurm_ft.core.spec import Policy, RunSpec
from slurm_ft.errors import RunFolderError, SlurmFTError
from slurm_ft.lease import Claim
from slurm_ft.observe import text
from slurm_ft.observe.explain import with_waiting
from slurm_ft.observe.ledger import Ledger, ledger_of
from slurm_ft.observe.status import STALE_SECONDS, Snapshot, from_ledger, from_state
from slurm_ft.observe.text import SELECTOR
from slurm_ft.paths import RunPaths, read_json
from slurm_ft.slurm.client import JobView, SlurmClient, Unknown
from slurm_ft.slurm.states import wait_words

LAST = "last"
SHOWN = 5
LEFT_SECONDS = 40.0
"""Seconds after a head's last renewal in which another one may still take over: the policy's usual `head_timeout`
of 10 s, the agents' turns, and the start of a head."""


FULL_BYTES = 64 << 10
"""With less room than this a file system is full: an event or a state may not fit."""


def is_run(folder: Path) -> bool:
    """Has a run begun in this folder, or is one to? Within a job the second does not count: a script that asks for its
    own run, to begin it where there is none, would wait for itself."""
    paths = RunPaths(folder)
    to_come = () if "SLURM_JOB_ID" in os.environ else (paths.submitted,)
    return any(_is_file(path) for path in (paths.spec, paths.events, paths.state, *to_come))


def _is_file(path: Path) -> bool:
    try:
        return path.is_file()
    except OSError:
        return False


def age_of(folder: Path) -> float:
    """When a run was created, or last resumed with changes: `run.json` is written then. The script that is to start it
    may have been submitted before that."""
    paths = RunPaths(folder)
    for path in (paths.submitted, paths.spec, paths.events, paths.state):
        with contextlib.suppress(OSError):
            return path.stat().st_mtime
    return 0.0


def all_runs(runs: Path) -> list[Path]:
    """The run folders in a folder, the newest first."""
    try:
        found = [item for item in runs.iterdir() if item.is_dir() and is_run(item)]
    except OSError:
        return []
    return sorted(found, key=lambda folder: (age_of(folder), folder.name), reverse=True)


def find(run: str | None, runs: str | Path, environment: Mapping[str, str] | None = None) -> RunPaths:
    """The run that is meant. Raises RunFolderError, with a hint that lists close or recent ones."""
    environment = os.environ if environment is None else environment
    folder = Path(runs)
    if run:
        return RunPaths(_named(run, folder))
    if environment.get(env.RUN):
        return RunPaths(_named(environment[env.RUN], folder))
    job = environment.get("SLURM_JOB_ID")
    if job and (found := _search(job, all_runs(folder))) is not None:
        return RunPaths(found)
    return RunPaths(_named(LAST, folder))


def _named(run: str, runs: Path) -> Path:
    direct = Path(run)
    if run != LAST and is_run(direct):
        return direct
    known = all_runs(runs)
    if run == LAST:
        if known:
            return known[0]
        raise RunFolderError(f"there is no run in `{runs}`", _hint_for_none(runs))
    found = _search(run, known)
    if found is not None:
        return found
    if direct.is_dir() and ("/" in run or not known):
        raise RunFolderError(f"`{run}` is not the folder of a run: it holds no run.json", _hint(run, known, runs))
    raise RunFolderError(f"there is no run `{run}` in `{runs}`", _hint(run, known, runs))


def _search(run: str, known: list[Path]) -> Path | None:
    """A run by folder name or job id, then by the name it was given. `known` is sorted, the newest first."""
    by_job = _looks_like_job(run)
    by_folder = (folder for folder in known if folder.name == run or (by_job and folder.name.endswith(f"-{run}")))
    return next(by_folder, None) or next((folder for folder in known if run in _names(folder)), None)


def _looks_like_job(run: str) -> bool:
    """`123`, `123_4` of an array, or `L123` of a local run."""
    return re.fullmatch(r"L?\d+(_\d+)?", run) is not None


def job_in_name(folder: Path) -> str:
    """The job id at the end of a run folder's name, or ''."""
    tail = folder.name.rpartition("-")[2]
    return tail if tail != folder.name and _looks_like_job(tail) else ""


def _names(folder: Path) -> set[str]:
    """The name and the job that a run's own files give."""
    paths, names = RunPaths(folder), set()
    for path in (paths.spec, paths.state, paths.submitted, paths.session):
        with contextlib.suppress(RunFolderError):
            value = read_json(path)
            names |= {str(value[key]) for key in ("name", "job_id", "task") if value.get(key) not in (None, "")}
    return names


def _hint(run: str, known: list[Path], runs: Path) -> str:
    if not known:
        return _hint_for_none(runs)
    names = [folder.name for folder in known]
    close = difflib.get_close_matches(run, names, SHOWN, 0.5)
    return f"close: {', '.join(close)}" if close else f"the newest runs are: {', '.join(names[:SHOWN])}"


def _hint_for_none(runs: Path) -> str:
    what = "it does not exist" if not runs.is_dir() else "it is empty of runs"
    return f"{what}; name the folder of a run, or the folder of all runs with --runs or ${env.RUNS}"


# --- reading one run ---------------------------------------------------------------------------------------


@dataclass(frozen=True)
class RunReading:
    """What could be read of a run, and in `troubles` what could not."""

    snapshot: Snapshot
    troubles: tuple[str, ...] = ()


def policy_of(paths: RunPaths) -> tuple[Policy, str]:
    """The policy in a run's `run.json`, or the usual one and what is wrong with the file."""
    try:
        return RunSpec.from_json(read_json(paths.spec)).policy, ""
    except SlurmFTError as error:
        return Policy(), f"{error.message.splitlines()[0]}: the usual policy is assumed"


def read(paths: RunPaths, now: float) -> RunReading:
    """The status of a run: from `state.json`, or from the events where that file is missing or damaged."""
    try:
        snapshot = from_state(read_json(paths.state))
    except RunFolderError as error:
        if not _is_file(paths.events):
            return RunReading(named_by_spec(Snapshot(t=None), paths), (error.message,) if paths.state.exists() else ())
        words = (f"{error.message}: the status is computed from events.jsonl",) if paths.state.exists() else ()
        return RunReading(_from_events(ledger_of(paths), paths, now), words)
    return RunReading(with_waiting(_with_reasons(_ended_by_log(snapshot, paths, now), paths, now), paths))


def late_news(paths: RunPaths, snapshot: Snapshot, now: float, alive: bool | None) -> str:
    """Why the newest state of a run that is looked after is old, or ''."""
    age = snapshot.age(now)
    if snapshot.ended is not None or not alive or age is None or age <= STALE_SECONDS:
        return ""
    try:
        space = os.statvfs(paths.root)
        full = space.f_bavail * space.f_frsize < FULL_BYTES or (space.f_files > 0 and space.f_favail == 0)
    except OSError:
        full = False
    why = "the file system of the run folder is full" if full else "does its head host still write to the run folder?"
    return f"the last news are {age:.0f} s old and the run is looked after: {why}"


def _with_reasons(snapshot: Snapshot, paths: RunPaths, now: float) -> Snapshot:
    """A controller has no reason to give once its run has ended; the events still tell why."""
    if snapshot.ended is None or all(row.reason for row in snapshot.replicas) or not _is_file(paths.events):
        return snapshot
    reasons = {row.id: row.reason for row in _from_events(ledger_of(paths), paths, now).replicas}
    rows = (row if row.reason else replace(row, reason=reasons.get(row.id, "")) for row in snapshot.replicas)
    return replace(snapshot, replicas=tuple(rows))


def _from_events(ledger: Ledger, paths: RunPaths, now: float) -> Snapshot:
    # Without fresh news the reasons are those of the last news: "it trains since" must not count on for ever.
    fresh = ledger.last is None or now - ledger.last <= STALE_SECONDS
    moment = now if fresh or ledger.last is None else ledger.last
    return named_by_spec(from_ledger(ledger, moment, policy_of(paths)[0]), paths)


def named_by_spec(snapshot: Snapshot, paths: RunPaths) -> Snapshot:
    if snapshot.name:
        return snapshot
    with contextlib.suppress(RunFolderError):
        value = read_json(paths.spec)
        return replace(snapshot, name=str(value.get("name", "")), cluster=str(value.get("cluster", "")))
    with contextlib.suppress(RunFolderError):
        value = read_json(paths.submitted)
        return replace(snapshot, name=str(value.get("name", "")), cluster="slurm", job_id=str(value.get("job_id", "")))
    return snapshot


def _ended_by_log(snapshot: Snapshot, paths: RunPaths, now: float) -> Snapshot:
    """A controller that was killed between its last event and its last state leaves an old state: when the
    state is old and says that the run goes on, the events decide."""
    age = snapshot.age(now)
    if snapshot.ended is not None or (age is not None and age <= STALE_SECONDS) or not _is_file(paths.events):
        return snapshot
    with contextlib.suppress(OSError):
        if snapshot.t is not None and paths.events.stat().st_mtime <= snapshot.t:
            return snapshot
    ledger = ledger_of(paths)
    if ledger.last is None or (snapshot.t is not None and ledger.last <= snapshot.t):
        return snapshot
    return _from_events(ledger, paths, now)


# --- is somebody there? ------------------------------------------------------------------------------------


def holder(paths: RunPaths) -> Claim | None:
    """Who looks after a run, or did last."""
    try:
        claim = lease.newest(paths.lease)
    except OSError:
        return None
    return claim if claim is not None and claim.pid else None


def is_held(paths: RunPaths, now: float) -> bool:
    """Does a head look after the run, or may one take over soon? Where that cannot be told, the answer is yes:
    the careful one. A head on another machine is judged by the age of its last renewal."""
    try:
        claim = lease.newest(paths.lease)
        if claim is None or claim.ended is not None:
            return False
        if claim.machine == lease.machine() and lease.held_by_process(paths.lease, claim):
            return True
        return now - (paths.lease / str(claim.epoch)).stat().st_mtime <= LEFT_SECONDS
    except OSError:
        return True


def is_alive(paths: RunPaths, snapshot: Snapshot, now: float) -> bool | None:
    """Whether somebody looks after a run. None where fresh news make the test needless."""
    if snapshot.ended is not None:
        return None
    age = snapshot.age(now)
    if age is not None and age <= STALE_SECONDS:
        return None
    return is_held(paths, now)


class Gone:
    """Callable: has a run been left by everybody without ending? For `until` of the live view.

    One without a log has not begun, or its head came and went before it could write one: its lease tells.
    """

    def __init__(self, paths: RunPaths, now: Callable[[], float] = time.time) -> None:
        self._paths, self._now = paths, now

    def __call__(self) -> bool:
        try:
            quiet = self._now() - self._paths.events.stat().st_mtime
        except OSError:
            return holder(self._paths) is not None and not is_held(self._paths, self._now())
        with contextlib.suppress(OSError):
            quiet = min(quiet, self._now() - self._paths.state.stat().st_mtime)
        return quiet > STALE_SECONDS and not is_held(self._paths, self._now())


def session_start(paths: RunPaths, since: int) -> int | None:
    """Returns the offset of the first `run_started` event from byte `since` on, if there is one. What precedes it is
    from the previous job, which may still have been stopping when the new one was submitted."""
    with contextlib.suppress(OSError), open(paths.events, "rb") as file:
        file.seek(since)
        for line in file:
            if b'"event":"run_started"' in line:
                return since
            since += len(line)
    return None


class RunEnding:
    """Follows a run's events, from the byte `since` on. `code` is the exit code once the newest session has ended."""

    def __init__(self, paths: RunPaths, since: int = 0) -> None:
        self._events = events.Follower(paths.events, since)
        self.code: int | None = None

    def news(self) -> list[events.Event]:
        news = self._events.news()
        for event in news:
            if event.kind in (events.Kind.RUN_STARTED, events.Kind.RUN_ENDED):
                self.code = event.data.get("code")
        return news


class Over:
    """Callable: is a run over, in order or not? For readers that follow something else than its events."""

    def __init__(self, paths: RunPaths, now: Callable[[], float] = time.time) -> None:
        self._ending, self._gone = RunEnding(paths), Gone(paths, now)

    def __call__(self) -> bool:
        self._ending.news()
        return self._ending.code is not None or self._gone()


class JobWatch:
    """Callable for the live view's `until`: has the job left Slurm without the run's last word?

    Slurm is asked only while this job's run gives no news. Most jobs that fail do so at once, so the interval starts at
    FIRST_ASK seconds with each change of the job's state and grows to ASK_INTERVAL. Why a job waits is printed when it
    changes. A query that Slurm does not answer changes nothing.
    """

    FIRST_ASK = 2.0
    ASK_INTERVAL = 10.0

    def __init__(
        self,
        paths: RunPaths,
        job_id: str,
        say: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
        cluster: str = "",
    ) -> None:
        self._slurm = SlurmClient(cluster=cluster)
        self._paths, self._job_id, self._say, self._clock = paths, job_id, say, clock
        self._interval, self._state, self._over = self.FIRST_ASK, "", False
        self._restarts, self._nodes = 0, ""
        self._ask_at = clock() + self.FIRST_ASK
        self._said = ""

    def __call__(self) -> bool:
        if not self._over and self._clock() >= self._ask_at:
            self._over = not self._has_news() and self._ask()
            self._ask_at = self._clock() + self._interval
        return self._over

    def _has_news(self) -> bool:
        """Whether the run is alive in this job, or in a later job of its chain."""
        claim = holder(self._paths)
        if claim is None or claim.ended is not None:
            return False
        ours = claim.job_id == self._job_id or claim.job_id in links_after(self._paths, self._job_id)
        with contextlib.suppress(OSError):
            return ours and time.time() - (self._paths.lease / str(claim.epoch)).stat().st_mtime <= STALE_SECONDS
        return False

    def _report_requeue(self, view: JobView) -> None:
        """A job that loses its node before its run starts does not end: Slurm puts it back into the queue."""
        claim = holder(self._paths)
        if view.restarts > self._restarts and (claim is None or claim.job_id != self._job_id):
            where = f" on {self._nodes}" if self._nodes else ""
            log = "".join(f"; log: {path}" for path in self._slurm.log_files(self._job_id)[-1:])
            self._say(
                f"job {self._job_id} was requeued before its run started{where}, "
                f"as after a node failure or a preemption{log}"
            )
        self._restarts, self._nodes = view.restarts, view.nodelist

    def _ask(self) -> bool:
        self._interval = min(1.25 * self._interval, self.ASK_INTERVAL)
        match self._slurm.job(self._job_id):
            case JobView(state=field, reason=reason) as view:
                self._report_requeue(view)
                if field.state.name != self._state:
                    self._state, self._interval = field.state.name, self.FIRST_ASK
                if field.state.pending and reason != self._said:
                    self._said = reason
                    self._say(f"job {self._job_id} waits: {wait_words(reason, self._job_id)}")
                return field.state.final
            case Unknown():
                return True
        return False


# --- arguments ---------------------------------------------------------------------------------------------


def split_arguments(
    run: str | None, selector: str | None, folder: str | Path, form: re.Pattern[str] = SELECTOR
) -> tuple[str | None, str | None]:
    """RUN and REPLICA, where both may be left out. One argument alone is a RUN if there is such a run, else a
    REPLICA if it has the form of one."""
    if run is not None and selector is None and form.fullmatch(run):
        try:
            find(run, folder, {})
        except RunFolderError:
            return None, run
    return run, selector


# --- the list of runs ----------------------------------------------------------------------------------------


COLUMNS = ("NAME", "JOB", "STATE", "REPLICAS", "RESTARTS", "STEP", "STARTED", "ELAPSED")
RIGHT = ("REPLICAS", "RESTARTS", "STEP", "ELAPSED")


@dataclass(frozen=True)
class ListedRun:
    """One run of the list. `state` is as in `Snapshot.state`."""

    folder: Path
    snapshot: Snapshot
    state: str
    troubles: tuple[str, ...]

    @property
    def name(self) -> str:
        return self.snapshot.name or self.folder.name

    @property
    def job_id(self) -> str:
        return self.snapshot.job_id or job_in_name(self.folder)


def entries(folder: Path, now: float) -> list[ListedRun]:
    """The runs in a folder. A run that cannot be read is listed with what is known of it."""
    found = []
    for root in all_runs(folder):
        paths = RunPaths(root)
        reading = read(paths, now)
        alive = is_alive(paths, reading.snapshot, now)
        found.append(ListedRun(root, reading.snapshot, reading.snapshot.state(alive), reading.troubles))
    return found


def lines(found: list[ListedRun], now: float, header: bool = True) -> list[str]:
    return text.table(COLUMNS, [_cells(entry, now) for entry in found], RIGHT, header)


def _cells(entry: ListedRun, now: float) -> list[str]:
    snapshot = entry.snapshot
    started = text.iso(snapshot.started)
    return [
        entry.name,
        entry.job_id or text.NOTHING,
        entry.state,
        str(len(snapshot.replicas)),
        str(snapshot.restarts),
        text.number(snapshot.step, 0),
        text.NOTHING if started is None else started.partition(".")[0] + "Z",
        text.elapsed(snapshot.elapsed(now, entry.state != "DEAD")),
    ]


def to_json(found: list[ListedRun], now: float) -> dict[str, Any]:
    """The form of `slurm-ft list --json`, schema 1."""
    return {"schema": 1, "runs": [_json(entry, now) for entry in found]}


def _json(entry: ListedRun, now: float) -> dict[str, Any]:
    snapshot = entry.snapshot
    return {
        "name": entry.name,
        "folder": str(entry.folder.absolute()),
        "job_id": entry.job_id,
        "state": entry.state.partition(":")[0],
        "exit_code": snapshot.ended,
        "replicas": len(snapshot.replicas),
        "restarts": snapshot.restarts,
        "step": snapshot.step,
        "started": text.iso(snapshot.started),
        "elapsed": text.rounded(snapshot.elapsed(now, entry.state != "DEAD")),
    }
