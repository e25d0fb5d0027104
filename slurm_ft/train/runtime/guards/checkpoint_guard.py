"""Observes which checkpoints a program writes and loads, and protects them from an attempt that starts over.

The agents have hard-linked them before this attempt (run_folder/preserved.py). That survives deleting and renaming, but
not writing in place, so the guard first gives such a path a new file. It also decides whether the attempt has resumed.
In doubt it has not: that only costs a warning and some space. The exception is a submitit function whose
`checkpoint` method no task could call: if its retry ignores a checkpoint, the job fails, as in submitit.
Like hooks.py, this module needs only the standard library.

Checkpoints are the files written with `torch.save`, safetensors or `torch.distributed.checkpoint`, or with a suffix
such as `.ckpt`, `.pkl` or `.npz`. An attempt has resumed if it loads a recent checkpoint before its third optimizer
step. Trainer, Lightning and torchft programs need no guard.

This module only passes the program's actions on. resume_decision.py decides, and may end the run. written_files.py
records the new files, and file_protector.py sets the earlier ones aside.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from typing import Any

from slurm_ft import env
from slurm_ft.train.notices import warn
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import restoring
from slurm_ft.train.runtime.guards.file_protector import FileProtector
from slurm_ft.train.runtime.guards.guarded_attempt import GuardedAttempt
from slurm_ft.train.runtime.guards.resume_decision import ResumeDecision
from slurm_ft.train.runtime.guards.written_files import WrittenFiles, may_write_checkpoints
from slurm_ft.train.runtime.monitors.own_saves import is_checkpoint_name
from slurm_ft.train.runtime.monitors.weights import STEPS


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
        if path is None or not may_write_checkpoints():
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
