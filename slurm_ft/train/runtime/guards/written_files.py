"""Records the files that a rank writes, so that the agents preserve them before the next attempt.

Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable

from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import restoring
from slurm_ft.train.runtime.guards.guarded_attempt import GuardedAttempt
from slurm_ft.train.runtime.guards.resume_decision import ResumeDecision
from slurm_ft.train.runtime.monitors.own_saves import is_checkpoint_name

MAX_OTHER_FILES = 1000
"""Limits the memory of a program that writes a file for each sample."""
SUBMITIT_FILE = re.compile(r"\d_(result|submitted)\.pkl[\w.]*$")
"""submitit's pickles, which hold no training."""


class WrittenFiles:
    """The checkpoints of this process, and the other files in their folders. Its methods may raise OSError."""

    def __init__(self, attempt: GuardedAttempt, decision: ResumeDecision) -> None:
        self._attempt = attempt
        self._decision = decision
        self._real_run = os.path.realpath(attempt.run)
        self._checkpoints: dict[str, int] = {}  # the steps at which each was last recorded
        self._folders: set[str] = set()  # of those checkpoints
        self._other_files: dict[str, bool] = {}  # those written last, and whether they are recorded

    def add_recorded(self, paths: Iterable[str]) -> None:
        """Adds files that an earlier attempt has recorded, so that writing one counts as rewriting it."""
        self._other_files.update(dict.fromkeys(paths, True))

    def on_first_step(self) -> None:
        """Forgets the files of the program's setup, and records that its checkpoints belong to a training."""
        self._other_files.clear()
        if self._checkpoints:
            self._attempt.current_series().record(self._attempt.rank, trained=True)

    def on_create(self, path: str) -> None:
        """Handles a file that is about to get new content."""
        if self._is_checkpoint(path):
            self.record_checkpoint(path)
        else:
            self._note_other_file(path)

    def on_rename(self, old: str, new: str) -> None:
        """Handles a file or folder that is about to be renamed. `old` is its real path."""
        if os.path.isdir(old):
            for path in _after_rename(self._checkpoints, old, new):
                self.record_checkpoint(path)
            for path in _after_rename(self._other_files, old, new):
                self._note_other_file(path)
        elif old in self._checkpoints:
            self.record_checkpoint(new)
        else:
            self.on_create(new)

    def record_checkpoint(self, path: str) -> None:
        """Records a checkpoint, once per step. Its steps depend on whether the attempt has resumed."""
        attempt = self._attempt
        path = os.path.realpath(path)
        if self._checkpoints.get(path) == attempt.steps:
            return
        if not may_write_checkpoints() or self._is_foreign(path):
            return
        self._checkpoints[path] = attempt.steps
        if path in self._other_files:
            self._other_files[path] = True
        self._decision.on_new_checkpoint()
        steps = self._decision.earlier_steps + attempt.steps
        attempt.current_series().record(attempt.rank, path=path, steps=steps, trained=attempt.steps > 0)
        self._folders.add(os.path.dirname(path))
        for other in list(self._other_files):
            self._record_if_beside(other)

    def _is_checkpoint(self, path: str) -> bool:
        if is_checkpoint_name(path):
            return True
        return self._attempt.counts_any_file and os.path.realpath(path) in self._other_files

    def _note_other_file(self, path: str) -> None:
        """Remembers a file such as a configuration. It belongs to the checkpoints in its folder, which may follow."""
        path = os.path.realpath(path)
        if self._is_foreign(path):
            return
        self._other_files.setdefault(path, False)
        self._record_if_beside(path)
        if len(self._other_files) > MAX_OTHER_FILES:
            oldest = next(iter(self._other_files))
            self._other_files.pop(oldest, None)

    def _record_if_beside(self, path: str) -> None:
        """Records one of the other files, once there is a checkpoint in its folder."""
        is_unrecorded = self._other_files.get(path) is False
        is_relevant = self._attempt.counts_any_file or os.path.dirname(path) in self._folders
        if is_unrecorded and is_relevant:
            self._other_files[path] = True
            attempt = self._attempt
            attempt.current_series().record(attempt.rank, path=path, steps=None, trained=attempt.steps > 0)

    def _is_foreign(self, path: str) -> bool:
        """Returns whether Python, submitit or slurm-ft writes this file. A function has none in the run folder."""
        if self._attempt.is_checkpointable and path.startswith(f"{self._real_run}/"):
            return True
        return "/__pycache__/" in path or bool(SUBMITIT_FILE.search(path))


def _after_rename(paths: Iterable[str], old_folder: str, new_folder: str) -> list[str]:
    """Returns the new names of those paths that are in a renamed folder."""
    known = list(paths)  # another thread may add one
    return [new_folder + path.removeprefix(old_folder) for path in known if path.startswith(f"{old_folder}/")]


def may_write_checkpoints() -> bool:
    """Returns whether this process may write checkpoints that need the guard."""
    return not restoring.restores_state() and not observer.is_loader_worker()
