"""Observes which checkpoints a program writes and loads, and protects them from an attempt that starts over.

The agents have hard-linked them before this attempt (run_folder/preserved.py). That survives deleting and renaming, but
not writing in place, so the guard first gives such a path a new file. It also decides whether the attempt has resumed.
In doubt it has not: that only costs a warning and some space. The exception is a submitit function whose
`checkpoint` method no task could call: if its retry ignores a checkpoint, the job fails, as in submitit.
Like hooks.py, this module needs only the standard library.

Checkpoints are the files written with `torch.save`, safetensors or `torch.distributed.checkpoint`, or with a suffix
such as `.ckpt`, `.pkl` or `.npz`. An attempt has resumed if it loads a recent checkpoint before its third optimizer
step. Trainer, Lightning and torchft programs need no guard.

This module records the new files, so that the agents preserve them before the next attempt. resume_decision.py decides,
and may end the run. earlier_files.py sets the earlier files aside.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Iterable
from typing import Any

from slurm_ft import env
from slurm_ft.train.notices import warn
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import restoring
from slurm_ft.train.runtime.guards.earlier_files import FileProtector, GuardedAttempt
from slurm_ft.train.runtime.guards.resume_decision import ResumeDecision
from slurm_ft.train.runtime.monitors.own_saves import is_checkpoint_name
from slurm_ft.train.runtime.monitors.weights import STEPS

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
        if not _may_write_checkpoints() or self._is_foreign(path):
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


def _may_write_checkpoints() -> bool:
    """Returns whether this process may write checkpoints that need the guard."""
    return not restoring.restores_state() and not observer.is_loader_worker()


class CheckpointGuard:
    """The guard of one process. Its hooks suppress OSError, and may run in a thread that saves in the background."""

    def __init__(
        self,
        run: str,
        replica: str,
        rank: str,
        report: Callable[[str, str], None] = warn,
        on_resume: Callable[[Any], None] = lambda file: None,
    ) -> None:
        self._attempt = GuardedAttempt(run, replica, rank)
        self._decision = ResumeDecision(self._attempt, report, on_resume)
        self._written = WrittenFiles(self._attempt, self._decision)
        self._protector = FileProtector(self._attempt, report)
        if self._attempt.earlier.by_identity:
            self._watch_files()

    @property
    def is_undecided(self) -> bool:
        """Whether it is still open if this attempt resumes from earlier checkpoints."""
        return self._decision.is_open

    def watch_checkpointable(self, must_resume: bool) -> None:
        """Prepares for a submitit function with a `checkpoint` method. It has progress to save, even without torch.

        Without a torch optimizer, a checkpoint may look like a log or a configuration, so a repeated call is judged by
        its files. It has resumed if it reads an earlier file with a name like `*.pt` or, without such files, a file
        that was written repeatedly. If it reads no earlier file, the job fails before it overwrites a file with such a
        name or replaces a file by renaming. In other cases it runs on, and a warning says where the files are kept.
        """
        self._attempt.mark_checkpointable(must_resume)
        if self._attempt.counts_any_file:  # its state may be as small as a counter
            saved = self._attempt.earlier.accept_any_checkpoint()
            self._written.add_recorded(link.path for link in saved)
        self._watch_files()

    # Hooks

    def before_update(self, optimizer: Any, step: int) -> None:
        is_first = not self._attempt.steps
        self._attempt.record_step(step)
        if step > STEPS:
            return
        with contextlib.suppress(OSError):
            self._decision.on_early_step(is_last=step == STEPS)
            if is_first:
                self._written.on_first_step()
        if not restoring.restores_state():
            self._watch_files()

    def before_save(self, file: Any, saved: Any = None) -> None:
        path = observer.path_of(file)
        if path is None or not _may_write_checkpoints():
            return
        self._watch_files()
        with contextlib.suppress(OSError):
            self._decision.on_save()
            self._written.record_checkpoint(path)
        if observer.is_path(file):
            with contextlib.suppress(OSError):
                self._before_destroy(path, in_place=True)

    def after_load(self, file: Any) -> None:
        path = observer.path_of(file)
        if not self._decision.is_open or observer.is_loader_worker():
            return
        with contextlib.suppress(OSError):
            self._decision.on_load(file, path)

    def _watch_files(self) -> None:
        """Subscribes to all file operations. Call it as soon as there may be a checkpoint; repeating it is harmless."""
        observer.before_write.subscribe(self._before_write)
        observer.before_read.subscribe(self._before_read)
        observer.before_rename.subscribe(self._before_rename)
        observer.before_remove.subscribe(self._before_remove)

    def _before_write(self, path: str, flags: int) -> None:
        begins_new_content = flags & (os.O_TRUNC | os.O_EXCL)
        if begins_new_content:
            with contextlib.suppress(OSError):
                self._written.on_create(path)
        if flags & os.O_TRUNC:
            self._before_destroy(path, in_place=True)

    def _before_read(self, path: str, is_raw: bool) -> None:
        if not self._decision.is_open:
            return
        if is_checkpoint_name(path):
            self._decision.on_open(path)
        if self._decision.counts_read_as_load(path):
            self.after_load(path)

    def _before_rename(self, source: str, new: str) -> None:
        old = os.path.realpath(source)
        if self._attempt.earlier.is_place_to_keep(new):  # the protector's own renaming
            return
        with contextlib.suppress(OSError):
            self._written.on_rename(old, new)
        self._before_destroy(new, in_place=False, is_atomic=True)

    def _before_remove(self, path: str) -> None:
        self._before_destroy(path, in_place=False)

    def _before_destroy(self, path: str, in_place: bool, is_atomic: bool = False) -> None:
        """Handles a path that is about to lose its content. If that is an earlier file, the decision comes first."""
        threatened = self._protector.find(path, in_place)
        if threatened is None:
            return
        self._decision.before_destroy(threatened.link, is_atomic)
        self._protector.set_aside(threatened)


_installed: list[CheckpointGuard] = []


def watch_checkpointable(must_resume: bool) -> None:
    """See `CheckpointGuard.watch_checkpointable`. With `must_resume`, an attempt that starts over is refused."""
    for guard in _installed:
        guard.watch_checkpointable(must_resume)


def watch(on_resume: Callable[[Any], None]) -> None:
    """Installs the guard in this rank. `on_resume` gets each file with which the program resumes."""
    variables = [os.environ.get(name, "") for name in (env.RUN, env.REPLICA, "RANK")]
    if not all(variables):
        return
    run, replica, rank = variables
    try:
        guard = CheckpointGuard(run, replica, rank, on_resume=on_resume)
    except OSError as error:
        warn("not_preserved", f"cannot keep the program's checkpoints from a restart that starts over: {error}")
        return
    _installed.append(guard)
    observer.before_update.subscribe(guard.before_update)
    observer.before_save.subscribe(guard.before_save)
    if guard.is_undecided:
        observer.after_load.subscribe(guard.after_load)
        observer.after_map.subscribe(guard.after_load)
