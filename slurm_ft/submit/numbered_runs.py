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
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
from collections.abc import Callable
from functools import cached_property
from typing import Any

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
from slurm_ft.util.files import read_json, write_json

EXIT_CTRL_C = 128 + signal.SIGINT


class _Run:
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
        logged = self._ledger.state.ended
        job_id = str(self._ledger.run_info.get("job_id", ""))
        return outcome.unlogged_exit_code(self.paths, job_id) if logged is None else logged

    @property
    def is_of_job(self) -> bool:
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
        return not self.is_reached and self.code not in FINISHED

    @property
    def was_stopped(self) -> bool:
        """Whether the user has ended it, with `stop` or Ctrl-C."""
        return self._ledger.state.stop_reason is Reason.USER_STOP or self.code == EXIT_CTRL_C

    def is_same(self, spec: RunSpec) -> bool:
        return self.spec == with_recorded_layout(spec, self.paths)

    def check_not_requeueing(self) -> None:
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


def folder_in_job(root: str, spec: RunSpec, job_id: str, is_named: bool = False) -> tuple[RunPaths, str]:
    """Returns the run folder, and a warning or ''. `is_named` says that `root` is a `--run-dir`.

    Raises TryAgain if the job is being requeued for an earlier run, and RunFolderError if several runs fit.
    """
    folders = (_numbered(root, number) for number in itertools.count(1))
    runs = [_Run(paths, job_id) for paths in itertools.takewhile(lambda paths: paths.session.exists(), folders)]
    recognized = _recognize(runs, spec, is_named)
    chosen = recognized or _run_to_change(runs, spec)
    passed = runs[: runs.index(chosen)] if chosen else runs
    for run in runs:
        if run.is_reached or (run in passed and run.is_of_job):
            run.check_not_requeueing()

    if chosen is None:
        has_twin = any(run.is_same(spec) for run in runs)
        warning = f"after a requeue, this job could not tell its identical commands apart: {OWN_FOLDERS}"
        return _numbered(root, len(runs) + 1), warning if has_twin else ""
    may_be_another = len(runs) > 1
    if recognized:
        may_be_another = chosen.is_reached and not (is_named and chosen.was_stopped)
    warning = f"this command continues the run in {chosen.paths.root}; if that is another training, {OWN_FOLDERS}"
    return chosen.paths, warning if may_be_another else ""


def _recognize(runs: list[_Run], spec: RunSpec, is_named: bool) -> _Run | None:
    """Returns the run of this very command, if any. Raises RunFolderError if several fit and one is unfinished."""
    matches = [run for run in runs if run.is_same(spec)]
    if is_named and matches:
        return matches[0]
    ahead = _runs_ahead(runs)
    # A command that follows its own success has other variables or files, as in a sweep.
    matches = [run for run in matches if run in ahead or run.code != EXIT_DONE]
    # An argument such as a date may change in a later job. With no work left, it is rather the next value of a sweep.
    if not matches and any(run.code not in FINISHED for run in ahead):
        matches = [run for run in ahead if _words(run.spec) == _words(spec)]
    if len(matches) > 1:
        unfinished = [run for run in matches if run.code not in FINISHED]
        if unfinished:
            raise ambiguity(str(unfinished[-1].paths.root))
    return matches[0] if matches else None


def _run_to_change(runs: list[_Run], spec: RunSpec) -> _Run | None:
    """Returns the run that a changed command resumes. `open_run` checks that they are compatible."""
    alike = [run for run in runs if program_of(run.spec.replica.command) == program_of(spec.replica.command)]
    for candidate in alike:
        if not candidate.was_interrupted:
            continue
        rivals = [run for run in _runs_ahead(alike) if run.is_of_job]
        if len(rivals) > 1:
            raise ambiguity(str(candidate.paths.root))
        return candidate
    untouched = _after_last(runs, lambda run: run.is_of_job)
    return untouched[0] if untouched else None


def _runs_ahead(runs: list[_Run]) -> list[_Run]:
    """Returns those that the script may still come to. It has not passed one that a requeue has interrupted."""
    before = list(itertools.takewhile(lambda run: run.is_reached or not run.was_interrupted, runs))
    rest = [run for run in runs[len(before) :] if not run.is_reached]
    return _after_last(before, lambda run: run.is_reached) + rest


def _after_last(runs: list[_Run], condition: Callable[[_Run], bool]) -> list[_Run]:
    """Returns the runs that follow the last one which meets the condition, or all if none does."""
    start = 0
    for index, run in enumerate(runs):
        if condition(run):
            start = index + 1
    return runs[start:]


def _words(spec: RunSpec) -> list[str]:
    variables = (f"{name}={value}" for name, value in sorted(spec.replica.environment.items()))
    return stable_words(spec, *variables)


def _numbered(root: str, number: int) -> RunPaths:
    return RunPaths(root if number == 1 else f"{root}.{number}")


def _skip_record(job_id: str) -> dict[str, Any]:
    return {"job_id": job_id, "restart": _requeues()}


def _requeues() -> int:
    return int(os.environ.get("SLURM_RESTART_COUNT") or 0)
