"""Finds run folders and reads their status, tolerating missing or damaged files.

Run folders contain `run.json`, `events.jsonl` or `state.json`. The RUN argument of a command is a run folder, a run's
name, a job ID or `last`. It defaults to $SLURM_FT_RUN, then $SLURM_JOB_ID, then `last`. If several runs match, the
newest is used.
"""

from __future__ import annotations

import contextlib
import difflib
import os
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from slurm_ft import env
from slurm_ft.core.spec import Policy, RunSpec
from slurm_ft.errors import RunFolderError, SlurmFTError
from slurm_ft.observe.ledger import Ledger, ledger_of
from slurm_ft.observe.status import STALE_SECONDS, RunStatus, describe_queue, from_ledger, from_state, with_roles
from slurm_ft.observe.text import SELECTOR
from slurm_ft.run_folder import job_record, outcome
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, Unreachable, cluster_of
from slurm_ft.util import lookup
from slurm_ft.util.files import read_json, read_log

LAST = "last"
MAX_SUGGESTIONS = 5
QUERY_TIMEOUT = 5.0
"""A view is of use without Slurm's answer, so it does not wait as long as other commands."""
LAUNCHING = "LAUNCHING"
SRUN_MESSAGE = re.compile(
    r"^srun: (?:Job \d+ step creation (?:temporarily|still) disabled, retrying \((.+)\)|Step created"
    r"|StepId=\S+ (?:(queued)|started)$)",
    re.M,
)
"""From Slurm 26.11 on, srun says `queued` and `started` if the resources are busy."""
SRUN_LOG_BYTES = 1 << 16


def is_run(folder: Path) -> bool:
    """Returns whether a run has started in `folder` or has been submitted to it.

    Inside a job, a run that is only submitted does not count. Otherwise a batch script that checks for its own run
    before starting it would wait for itself.
    """
    paths = RunPaths(folder)
    submitted = () if "SLURM_JOB_ID" in os.environ else (paths.submitted,)
    return any(os.path.isfile(path) for path in (paths.spec, paths.events, paths.state, *submitted))


def _created_at(folder: Path) -> float:
    """Returns when the run's script was submitted, or else when the run was created or last resumed with changes."""
    paths = RunPaths(folder)
    for path in (paths.submitted, paths.spec, paths.events, paths.state):
        with contextlib.suppress(OSError):
            return path.stat().st_mtime
    return 0.0


def all_runs(runs: Path) -> list[Path]:
    """Returns the run folders in a directory, newest first."""
    try:
        folders = [item for item in runs.iterdir() if lookup.is_dir(item) and is_run(item)]
    except OSError:
        return []
    # `submit` leaves a link for each job whose script has chosen another folder.
    links_first = sorted(folders, key=lambda folder: (not lookup.is_symlink(folder), folder.name))
    distinct = {folder.resolve(): folder for folder in links_first}
    return sorted(distinct.values(), key=lambda folder: (_created_at(folder), folder.name), reverse=True)


def find(run: str | None, runs: str | Path, environ: Mapping[str, str] | None = None) -> RunPaths:
    """Resolves a RUN argument. Raises RunFolderError, with similar or recent names as the hint, if no run matches."""
    environ = os.environ if environ is None else environ
    folder = Path(runs)
    if run:
        try:
            return RunPaths(_resolve(run, folder, environ))
        except RunFolderError:
            _refuse_queued_job(run, environ)
            raise
    if environ.get(env.RUN):
        return RunPaths(_resolve(environ[env.RUN], folder, environ))
    if job := environ.get("SLURM_JOB_ID"):
        match = _search_with_records(job, all_runs(folder), environ)
        if match is not None:
            return RunPaths(match)
    return RunPaths(_resolve(LAST, folder, environ))


def _refuse_queued_job(run: str, environ: Mapping[str, str]) -> None:
    """Raises RunFolderError if `run` is the ID of a pending job.

    A job from plain sbatch, or a task of an array, has no run folder until it starts.
    """
    client = SlurmClient(cluster=cluster_of(environ), timeout=QUERY_TIMEOUT)
    queue = client.queue([run] if _looks_like_job(run) else [])
    if isinstance(queue, Unreachable):
        return
    for job in queue.values():
        if job.state.state.pending:
            waiting = describe_queue(RunStatus(None, queued=replace(job, job_id=run)))
            hint = f"its run appears when it starts, and `scancel {run}` takes it out of the queue"
            raise RunFolderError(waiting, hint) from None


def _resolve(run: str, runs: Path, environ: Mapping[str, str]) -> Path:
    direct = Path(run)
    if run != LAST and is_run(direct):
        return direct
    known = all_runs(runs)
    if run == LAST:
        if known:
            return known[0]
        raise RunFolderError(f"there is no run in `{runs}`", hint_for_elsewhere() or _hint_for_none(runs))
    match = _search_with_records(run, known, environ)
    if match is not None:
        return match
    if lookup.is_dir(direct) and ("/" in run or not known):
        raise RunFolderError(f"`{run}` is not a run folder: it has no run.json", _hint(run, known, runs))
    raise RunFolderError(f"there is no run `{run}` in `{runs}`", _hint(run, known, runs))


def _search_with_records(run: str, known: list[Path], environ: Mapping[str, str]) -> Path | None:
    """Like `_search`, but also finds a job's run in any other directory. Of a script's runs, returns the latest."""
    match = _search(run, known)
    record = job_record.find(run, environ) if _looks_like_job(run) else None
    if record is None:
        return match
    recorded = (Path(stage.folder) for stage in reversed(record.stages))
    latest = next(filter(is_run, recorded), None)
    if latest is None:
        return match
    if match is None:
        return latest
    if latest.resolve() == match.resolve():
        return match
    is_earlier_stage = any(Path(stage.root).resolve() == match.resolve() for stage in record.stages)
    is_of_older_job = record.submit_dir == os.getcwd() and _created_at(match) < record.t
    return latest if is_earlier_stage or is_of_older_job else match


def _search(run: str, known: list[Path]) -> Path | None:
    """Finds a run by directory name or job ID, then by run name. `known` must be sorted newest first."""
    by_job = _looks_like_job(run)
    for folder in known:
        if folder.name == run or (by_job and folder.name.endswith(f"-{run}")):
            return folder
    for folder in known:
        if run in _names(folder):
            return folder
    for folder in known:
        if by_job and run in _joined_ids(folder):
            return folder
    array, _, task = run.partition("_")
    for folder in known:
        if by_job and task and array in _names(folder) and is_shared(RunPaths(folder)):
            return folder
    return None


def _looks_like_job(run: str) -> bool:
    """Matches `123`, the array task `123_4` and the local run `L123`."""
    return re.fullmatch(r"L?\d+(_\d+)?", run) is not None


def job_in_name(folder: Path) -> str:
    """Returns the job ID at the end of a run folder's name, or ""."""
    tail = folder.name.rpartition("-")[2]
    return tail if tail != folder.name and _looks_like_job(tail) else ""


def _names(folder: Path) -> set[str]:
    """Returns the run names and job IDs recorded in a run folder."""
    paths = RunPaths(folder)
    names = set()
    for path in (paths.spec, paths.state, paths.submitted, paths.session):
        with contextlib.suppress(RunFolderError):
            value = read_json(path)
            names |= {str(value[key]) for key in ("name", "job_id", "task") if value.get(key) not in (None, "")}
    return names


def _joined_ids(folder: Path) -> set[str]:
    """Returns the IDs of the jobs that have asked to join the run. A local one has no job record."""
    ids = set()
    for path in lookup.glob(RunPaths(folder).joined_session("*").parent, "*.json"):
        with contextlib.suppress(RunFolderError):
            session = read_json(path)
            ids.add(str(session.get("task") or session.get("job_id")))
    return ids


def _hint(run: str, known: list[Path], runs: Path) -> str:
    if not known:
        return _hint_for_none(runs)
    names = [folder.name for folder in known]
    similar = difflib.get_close_matches(run, names, MAX_SUGGESTIONS, 0.5)
    if similar:
        return f"similar names: {', '.join(similar)}"
    return f"the newest runs are: {', '.join(names[:MAX_SUGGESTIONS])}"


def hint_for_elsewhere() -> str | None:
    """Returns a hint that names the run of the user's latest job, if any.

    That run is no default, because `stop` would use it too.
    """
    record = job_record.find("*", os.environ)
    if record is None or not record.stages:
        return None
    folder = Path(record.stages[-1].folder)
    if not is_run(folder):
        return None
    return f"your latest job has its run in `{folder}`: pass `--runs {shlex.quote(str(folder.parent))}`"


def _hint_for_none(runs: Path) -> str:
    what = "the directory contains no runs" if lookup.is_dir(runs) else "the directory does not exist"
    return f"{what}; pass a run folder, or set the runs directory with --runs or ${env.RUNS}"


@dataclass(frozen=True)
class RunReading:
    """The status of a run, with a warning for each file that could not be read."""

    status: RunStatus
    warnings: tuple[str, ...] = ()


def policy_of(paths: RunPaths) -> tuple[Policy, str]:
    """Returns the policy in `run.json` and "", or the default policy and a warning if the file is unreadable."""
    try:
        return RunSpec.from_json(read_json(paths.spec)).policy, ""
    except SlurmFTError as error:
        return Policy(), f"{error.message.splitlines()[0]}: assuming the default policy"


def roles_of(paths: RunPaths) -> tuple[str, ...]:
    """Returns the roles in `run.json`, or none if the file is unreadable."""
    try:
        return tuple(map(str, read_json(paths.spec).get("roles", ())))
    except (RunFolderError, TypeError):
        return ()


def is_shared(paths: RunPaths) -> bool:
    """Returns whether `run.json` is that of a run with `--jobs`."""
    with contextlib.suppress(RunFolderError, LookupError, TypeError):
        return bool(read_json(paths.spec)["policy"]["jobs"] > 1)
    return False


def read(paths: RunPaths, now: float) -> RunReading:
    """Reads a run's status from `state.json`, or from the event log if that file is missing or damaged."""
    try:
        status = with_roles(from_state(read_json(paths.state)), roles_of(paths))
        status = replace(status, is_shared=is_shared(paths))
    except RunFolderError as error:
        if not os.path.isfile(paths.events):
            errors = (error.message,) if lookup.exists(paths.state) else ()
            return RunReading(with_name(RunStatus(t=None), paths), errors)
        warnings = (f"{error.message}: the status is computed from events.jsonl",) if lookup.exists(paths.state) else ()
        return RunReading(with_unlogged_end(_from_events(ledger_of(paths), paths, now), paths), warnings)
    status = with_unlogged_end(_refresh_from_log(status, paths, now), paths)
    return RunReading(with_srun_reasons(_with_reasons(status, paths, now), paths))


def with_unlogged_end(status: RunStatus, paths: RunPaths) -> RunStatus:
    """Adds the exit code of a run that could write it to neither `state.json` nor the event log."""
    if status.ended is not None:
        return status
    return replace(status, ended=outcome.unlogged_exit_code(paths, status.job_id))


def _with_reasons(status: RunStatus, paths: RunPaths, now: float) -> RunStatus:
    """Fills in each replica's reason from the event log. The final `state.json` of a run has no reasons."""
    lacks_reasons = status.ended is not None and not all(row.reason for row in status.replicas)
    if not lacks_reasons or not os.path.isfile(paths.events):
        return status
    reasons = {row.id: row.reason for row in _from_events(ledger_of(paths), paths, now).replicas}
    rows = (row if row.reason else replace(row, reason=reasons.get(row.id, "")) for row in status.replicas)
    return replace(status, replicas=tuple(rows))


def with_srun_reasons(status: RunStatus, paths: RunPaths) -> RunStatus:
    """Uses srun's message as the reason of each replica that is waiting for its job step."""
    rows = []
    for row in status.replicas:
        reason = _retry_reason(paths, row.id) if row.state == LAUNCHING else None
        if reason:
            row = replace(row, reason=f"waiting for Slurm to create the job step: {reason}")
        rows.append(row)
    return replace(status, replicas=tuple(rows))


def _retry_reason(paths: RunPaths, replica: int) -> str | None:
    """Returns why srun is retrying to create the replica's latest job step, or None if it is not retrying."""
    logs = list(lookup.glob(paths.step_log(replica, 0).parent, "step_*.log"))
    if not logs:
        return None
    newest = max(logs, key=lambda path: int(path.stem.partition("_")[2] or 0))
    messages = SRUN_MESSAGE.findall(read_log(newest, -SRUN_LOG_BYTES))
    if not messages:
        return None
    reason, queued = messages[-1]  # both are empty once the job step exists
    if queued:
        return "it is queued until its resources are free"
    return str(reason) or None


def _from_events(ledger: Ledger, paths: RunPaths, now: float) -> RunStatus:
    # If the log is stale, use the time of its last event, so that the durations in the reasons stop growing.
    as_of = now
    if ledger.last is not None and now - ledger.last > STALE_SECONDS:
        as_of = ledger.last
    return with_name(from_ledger(ledger, as_of, policy_of(paths)[0]), paths)


def with_name(status: RunStatus, paths: RunPaths) -> RunStatus:
    """Fills in a missing run name and cluster from `run.json` or `submitted.json`."""
    if status.name:
        return status
    with contextlib.suppress(RunFolderError):
        value = read_json(paths.spec)
        status = replace(status, is_shared=status.is_shared or is_shared(paths))
        return replace(status, name=str(value.get("name", "")), cluster=str(value.get("cluster", "")))
    with contextlib.suppress(RunFolderError):
        value = read_json(paths.submitted)
        return replace(status, name=str(value.get("name", "")), cluster="slurm", job_id=str(value.get("job_id", "")))
    return status


def _refresh_from_log(status: RunStatus, paths: RunPaths, now: float) -> RunStatus:
    """Prefers the event log if `state.json` is stale, as when the controller was killed between writing the two."""
    age = status.age(now)
    is_fresh = age is not None and age <= STALE_SECONDS
    if is_fresh or status.ended is not None or not os.path.isfile(paths.events):
        return status
    with contextlib.suppress(OSError):
        if status.t is not None and paths.events.stat().st_mtime <= status.t:
            return status
    ledger = ledger_of(paths)
    if ledger.last is None:
        return status
    if status.t is not None and ledger.last <= status.t:
        return status
    return _from_events(ledger, paths, now)


def split_arguments(
    run: str | None, selector: str | None, folder: str | Path, form: re.Pattern[str] = SELECTOR
) -> tuple[str | None, str | None]:
    """Returns the optional RUN and REPLICA arguments of a command.

    If only one is given, it is REPLICA when it matches `form` and no run has that name. A job whose run is elsewhere
    counts only if the default run has no such replica.
    """
    if run is not None and selector is None and form.fullmatch(run):
        try:
            found = RunPaths(_resolve(run, Path(folder), os.environ))
        except RunFolderError:
            return _as_replica(run, folder)
        with contextlib.suppress(RunFolderError):
            is_elsewhere = not is_run(Path(run)) and found.root.parent != RunPaths(folder).root
            if is_elsewhere and lookup.exists(find(None, folder).root / "replicas" / run):
                return None, run
    return run, selector


def _as_replica(argument: str, folder: str | Path) -> tuple[str | None, str | None]:
    """Returns RUN and REPLICA for a lone argument that names no run."""
    try:
        default = find(None, folder)
    except RunFolderError:
        return argument, None  # without a default run, the error has to name the argument
    if not lookup.exists(default.root / "replicas" / argument):
        _refuse_queued_job(argument, os.environ)
    return None, argument
