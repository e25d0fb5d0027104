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
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from slurm_ft import env
from slurm_ft.core.spec import Policy, RunSpec
from slurm_ft.errors import RunFolderError, SlurmFTError
from slurm_ft.files import read_json
from slurm_ft.observe.ledger import Ledger, ledger_of
from slurm_ft.observe.status import STALE_SECONDS, Snapshot, from_ledger, from_state
from slurm_ft.observe.step_creation import with_srun_reasons
from slurm_ft.observe.text import SELECTOR
from slurm_ft.paths import RunPaths

LAST = "last"
SHOWN = 5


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


@dataclass(frozen=True)
class RunReading:
    """What could be read of a run, and in `troubles` what could not."""

    snapshot: Snapshot
    warnings: tuple[str, ...] = ()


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
            return RunReading(with_name(Snapshot(t=None), paths), (error.message,) if paths.state.exists() else ())
        words = (f"{error.message}: the status is computed from events.jsonl",) if paths.state.exists() else ()
        return RunReading(_from_events(ledger_of(paths), paths, now), words)
    return RunReading(with_srun_reasons(_with_reasons(_ended_by_log(snapshot, paths, now), paths, now), paths))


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
    return with_name(from_ledger(ledger, moment, policy_of(paths)[0]), paths)


def with_name(snapshot: Snapshot, paths: RunPaths) -> Snapshot:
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
