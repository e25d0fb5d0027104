"""Chooses among `train-12`, `train-12.2` and so on, when several commands of a script ask for one run folder.

A command is recognized by its text, and not by its position: a script may skip the runs that it has finished.

Where the text does not settle it:

- A command that follows its own success with the default folder starts a new run, with a warning.
- A command that follows its own failure, or is repeated with the same `--run-dir`, continues its run, with a warning.
- If a command fits several runs after a requeue and one is unfinished, the job ends and names that folder. If all have
  finished, the command counts as the first run that the script has not passed, and is skipped.
- A command that has changed in a new submission continues the next run, with a warning if there are several.
- Within one job, a command with other options is the next stage and gets its own folder, unless the same program was
  interrupted by a requeue or Ctrl-C.

So a requeued job can confuse commands that differ only in variables, files or random arguments.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable
from functools import cached_property
from typing import Any, NamedTuple

from slurm_ft.controller.spec_changes import program_of
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_DONE, RunFolderError, TryAgain
from slurm_ft.head.requeue import FINISHED
from slurm_ft.launch.base import Session
from slurm_ft.observe.ledger import Ledger, ledger_of
from slurm_ft.run_folder import outcome
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.layout import with_recorded_layout
from slurm_ft.submit.stages import OWN_FOLDERS, ambiguity, stable_words
from slurm_ft.util import lookup
from slurm_ft.util.files import read_json, write_json

EXIT_CTRL_C = 128 + signal.SIGINT


class _ExistingRun:
    """An existing run, as the job `job_id` sees it."""

    def __init__(self, paths: RunPaths, job_id: str) -> None:
        self.paths = paths
        self.spec = RunSpec.from_json(read_json(paths.spec))
        self._job_id = job_id
        self._has_run_in_job = Session.read(paths).job_id == job_id
        self._skip: dict[str, Any] = {}
        with contextlib.suppress(RunFolderError):
            self._skip = read_json(paths.skipped)

    @cached_property
    def _ledger(self) -> Ledger:
        return ledger_of(self.paths)

    @property
    def code(self) -> int | None:
        """The exit code with which the run has ended, if it has."""
        logged = self._ledger.state.ended
        if logged is not None:
            return logged
        last_job = str(self._ledger.run_info.get("job_id", ""))
        return outcome.unlogged_exit_code(self.paths, last_job)

    @property
    def is_finished(self) -> bool:
        """Whether it has no work left for a later job."""
        return self.code in FINISHED

    @property
    def is_of_job(self) -> bool:
        """Whether this job has run or skipped it, before or after a requeue."""
        return self._has_run_in_job or self._skip.get("job_id") == self._job_id

    @property
    def is_reached(self) -> bool:
        """Whether an earlier command has had it since the script last started."""
        if self._skip == _skip_record(self._job_id):
            return True
        return self._has_run_in_job and self._ledger.run_info.get("restart", 0) == _requeues()

    @property
    def was_interrupted(self) -> bool:
        """Whether this job ran it until a requeue or Ctrl-C."""
        if not self._has_run_in_job:
            return False
        if self.code == EXIT_CTRL_C:
            return True
        return not self.is_reached and not self.is_finished

    @property
    def was_stopped(self) -> bool:
        """Whether the user has ended it, with `stop` or Ctrl-C."""
        return self._ledger.state.stop_reason is Reason.USER_STOP or self.code == EXIT_CTRL_C

    def is_same(self, spec: RunSpec) -> bool:
        """Returns whether `spec` is this run's command, with the same options."""
        return self.spec == with_recorded_layout(spec, self.paths)

    def check_not_requeueing(self) -> None:
        """Raises TryAgain if this job is being requeued to continue the run."""
        with contextlib.suppress(RunFolderError, KeyError):
            if read_json(self.paths.again)["job_id"] == self._job_id:
                raise TryAgain(
                    f"job {self._job_id} is being requeued for run {self.paths.root.name}",
                    "this run starts after that one finishes",
                )


def mark_skipped(paths: RunPaths, job_id: str) -> None:
    """Records that the job has found this run ended, so that the next run of its script takes the next folder."""
    with contextlib.suppress(OSError, RunFolderError):
        write_json(paths.skipped, _skip_record(job_id))


def _skip_record(job_id: str) -> dict[str, Any]:
    return {"job_id": job_id, "restart": _requeues()}


def _requeues() -> int:
    return int(os.environ.get("SLURM_RESTART_COUNT") or 0)


class FolderChoice(NamedTuple):
    """A command's run folder, with a warning if the command could have meant another."""

    paths: RunPaths
    warning: str | None = None


def folder_in_job(root: str, spec: RunSpec, job_id: str, is_named: bool = False) -> FolderChoice:
    """Chooses the run folder of a command. `is_named` says that `root` is a `--run-dir`.

    Raises TryAgain if the job is being requeued for an earlier run, and RunFolderError if several runs fit.
    """
    runs = _existing_runs(root, job_id)

    same = _run_of_same_command(runs, spec, is_named)
    if same is not None:
        _check_not_requeueing(runs, passed=runs[: runs.index(same)])
        return _continue(same, may_be_another=_is_unexplained_repeat(same, is_named))

    changed = _run_of_changed_command(runs, spec)
    if changed is not None:
        _check_not_requeueing(runs, passed=runs[: runs.index(changed)])
        return _continue(changed, may_be_another=len(runs) > 1)

    _check_not_requeueing(runs, passed=runs)
    new = _numbered(root, len(runs) + 1)
    if any(run.is_same(spec) for run in runs):
        return FolderChoice(
            new, f"after a requeue, this job could not tell its identical commands apart: {OWN_FOLDERS}"
        )
    return FolderChoice(new)


def _existing_runs(root: str, job_id: str) -> list[_ExistingRun]:
    """Returns the runs in `root`, `root.2` and so on, up to the first folder in which none has started."""
    runs: list[_ExistingRun] = []
    while True:
        paths = _numbered(root, len(runs) + 1)
        if not lookup.exists(paths.session):
            return runs
        runs.append(_ExistingRun(paths, job_id))


def folders_up_to(root: str, last: str) -> list[RunPaths]:
    """Returns `root`, `root.2` and so on, up to the folder `last`."""
    count = int(last.removeprefix(str(RunPaths(root).root)).lstrip(".") or 1)
    return [_numbered(root, number) for number in range(1, count + 1)]


def _numbered(root: str, number: int) -> RunPaths:
    return RunPaths(root if number == 1 else f"{root}.{number}")


def _is_unexplained_repeat(run: _ExistingRun, is_named: bool) -> bool:
    """Returns whether the script comes to a run a second time, other than to resume one that the user has stopped."""
    if not run.is_reached:
        return False
    resumes_stopped_run = is_named and run.was_stopped
    return not resumes_stopped_run


def _continue(run: _ExistingRun, may_be_another: bool) -> FolderChoice:
    if not may_be_another:
        return FolderChoice(run.paths)
    warning = f"this command continues the run in {run.paths.root}; if that is another training, {OWN_FOLDERS}"
    return FolderChoice(run.paths, warning)


def _check_not_requeueing(runs: list[_ExistingRun], passed: list[_ExistingRun]) -> None:
    """Raises TryAgain if the job is being requeued for an earlier command's run. `passed` precede the chosen folder."""
    for run in runs:
        is_of_earlier_command = run.is_reached or (run in passed and run.is_of_job)
        if is_of_earlier_command:
            run.check_not_requeueing()


def _run_of_same_command(runs: list[_ExistingRun], spec: RunSpec, is_named: bool) -> _ExistingRun | None:
    """Returns the run of this very command, if any. Raises RunFolderError if several fit and one is unfinished."""
    identical = [run for run in runs if run.is_same(spec)]
    if is_named and identical:
        return identical[0]
    ahead = _runs_ahead(runs)
    # A command that follows its own success has other variables or files, as in a sweep.
    matches = [run for run in identical if run in ahead or run.code != EXIT_DONE]
    if not matches:
        matches = _same_except_for_dates(ahead, spec)
    if not matches:
        return None
    if len(matches) > 1:
        unfinished = [run for run in matches if not run.is_finished]
        if unfinished:
            raise ambiguity(str(unfinished[-1].paths.root))
    return matches[0]


def _same_except_for_dates(ahead: list[_ExistingRun], spec: RunSpec) -> list[_ExistingRun]:
    """Returns the runs whose command differs only in what may change in a later job, such as a date.

    With no work left, such an argument is rather the next value of a sweep.
    """
    if all(run.is_finished for run in ahead):
        return []
    return [run for run in ahead if _words(run.spec) == _words(spec)]


def _words(spec: RunSpec) -> list[str]:
    variables = (f"{name}={value}" for name, value in sorted(spec.replica.environment.items()))
    return stable_words(spec, *variables)


def _run_of_changed_command(runs: list[_ExistingRun], spec: RunSpec) -> _ExistingRun | None:
    """Returns the run that a changed command resumes, if any. `open_run` checks that they are compatible."""
    interrupted = _interrupted_run_of_program(runs, spec)
    if interrupted is not None:
        return interrupted
    untouched = _after_last(runs, lambda run: run.is_of_job)
    return untouched[0] if untouched else None


def _interrupted_run_of_program(runs: list[_ExistingRun], spec: RunSpec) -> _ExistingRun | None:
    """Returns the run in which this job was interrupted with the same program, if any.

    Raises RunFolderError if the script may still come to several of this job's runs of that program.
    """
    alike = [run for run in runs if program_of(run.spec.replica.command) == program_of(spec.replica.command)]
    for candidate in alike:
        if candidate.was_interrupted:
            rivals = [run for run in _runs_ahead(alike) if run.is_of_job]
            if len(rivals) > 1:
                raise ambiguity(str(candidate.paths.root))
            return candidate
    return None


def _runs_ahead(runs: list[_ExistingRun]) -> list[_ExistingRun]:
    """Returns the runs that the script may still come to.

    It has passed those up to the last that it has reached, but not one that a requeue has interrupted.
    """
    ahead: list[_ExistingRun] = []
    has_interrupted_run = False
    for run in runs:
        if not run.is_reached:
            ahead.append(run)
            has_interrupted_run = has_interrupted_run or run.was_interrupted
        elif not has_interrupted_run:
            ahead.clear()
    return ahead


def _after_last(runs: list[_ExistingRun], condition: Callable[[_ExistingRun], bool]) -> list[_ExistingRun]:
    """Returns the runs that follow the last one which meets the condition, or all if none does."""
    start = 0
    for index, run in enumerate(runs):
        if condition(run):
            start = index + 1
    return runs[start:]
