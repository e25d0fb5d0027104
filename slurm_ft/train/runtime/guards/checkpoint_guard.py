"""Observes which checkpoints a program writes and loads, and protects them from an attempt that starts over.

The agents have hard-linked them before this attempt (run_folder/preserved.py). That survives deleting and renaming, but
not writing in place, so the guard first gives such a path a new file. It also decides whether the attempt has resumed.
In doubt it has not: that only costs a warning and some space. The exception is a submitit function whose
`checkpoint` method no task could call: if its retry ignores a checkpoint, the job fails, as in submitit.
Like hooks.py, this module needs only the standard library.

Checkpoints are the files written with `torch.save`, safetensors or `torch.distributed.checkpoint`, or with a suffix
such as `.ckpt`, `.pkl` or `.npz`. An attempt has resumed if it loads a recent checkpoint before its third optimizer
step. Trainer, Lightning and torchft programs need no guard.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Iterable
from typing import Any

from slurm_ft import env
from slurm_ft.run_folder import preserved
from slurm_ft.run_folder.preserved import STARTED_OVER, PreservedFile
from slurm_ft.train.notices import warn
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import attachment, refusal
from slurm_ft.train.runtime.guards import earlier_files
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.runtime.monitors.own_saves import OTHER_SUFFIXES, is_checkpoint_name
from slurm_ft.train.runtime.monitors.weights import STEPS

MAX_OTHER_FILES = 1000
"""Limits the memory of a program that writes a file for each sample."""
SUBMITIT_FILE = re.compile(r"\d_(result|submitted)\.pkl[\w.]*$")
"""submitit's pickles, which hold no training."""


class CheckpointGuard:
    """The guard of one process. Its hooks suppress OSError, and may run in a thread that saves in the background."""

    def __init__(self, run: str, replica: str, rank: str, report: Callable[[str, str], None] = warn) -> None:
        self._run = run
        self._real_run = os.path.realpath(run)
        self._replica = replica
        self._rank = rank
        self._report = report
        self.on_resume: Callable[[Any], None] = lambda file: None
        self._steps = 0
        self._is_checkpointable = False  # see `watch_checkpointable`
        self._must_resume = False

        # What this process has written
        self._written: dict[str, int] = {}  # the checkpoints, and the steps at which each was last recorded
        self._folders: set[str] = set()  # of those checkpoints
        self._other_files: dict[str, bool] = {}  # those written last, and whether they are recorded

        # Whether it continues the earlier attempts
        self._earlier = earlier_files.EarlierFiles(run, replica)
        self._undecided = self._earlier.open_series  # None once that is decided
        self._earlier_steps = 0  # of the attempts that this one continues
        self._opened: PreservedFile | None = None  # the earlier checkpoint that was opened last
        self._has_resumed = False
        self._may_have_resumed = False  # it has read an earlier file, which may be its state or a configuration

        if self._earlier.by_identity:
            self._watch_files()

    @property
    def is_undecided(self) -> bool:
        """Whether it is still open if this attempt resumes from earlier checkpoints."""
        return self._undecided is not None

    def watch_checkpointable(self, must_resume: bool) -> None:
        """Prepares for a submitit function with a `checkpoint` method. It has progress to save, even without torch.

        Without a torch optimizer, a checkpoint may look like a log or a configuration, so a repeated call is judged by
        its files. It has resumed if it reads an earlier file with a name like `*.pt` or, without such files, a file
        that was written repeatedly. If it reads no earlier file, the job fails before it overwrites a file with such a
        name or replaces a file by renaming. In other cases it runs on, and a warning says where the files are kept.
        """
        self._is_checkpointable = True
        self._must_resume = must_resume
        if self._counts_any_file:  # its state may be as small as a counter
            saved = [link for link in self._earlier.by_identity.values() if link.steps is not None]
            self._earlier.resume_points.update(saved)
            self._other_files.update((link.path, True) for link in saved)
        self._watch_files()

    @property
    def _counts_any_file(self) -> bool:
        """Whether each rewritten file may be a checkpoint, and reading any written file may be a resume."""
        uses_optimizer = self._steps > 0 or self._earlier.steps > 0
        return self._is_checkpointable and not uses_optimizer

    @property
    def _must_resume_from_any_file(self) -> bool:
        return self._must_resume and self._counts_any_file

    def _is_checkpoint(self, path: str) -> bool:
        if is_checkpoint_name(path):
            return True
        return self._counts_any_file and os.path.realpath(path) in self._other_files

    # Hooks

    def before_update(self, optimizer: Any, step: int) -> None:
        is_first = not self._steps
        self._steps = step
        if self._steps > STEPS:
            return
        with contextlib.suppress(OSError):
            self._decide(is_final=self._steps == STEPS)
            if is_first:
                self._other_files.clear()
                if self._written:
                    self._current_series().record(self._rank, trained=True)
        if not protection.restores_state():
            self._watch_files()

    def before_save(self, file: Any, saved: Any = None) -> None:
        path = observer.path_of(file)
        if path is None or not _may_write_checkpoints():
            return
        self._watch_files()
        with contextlib.suppress(OSError):
            if not self._earlier.steps:  # a program without an optimizer shows no other sign of training
                self._decide(is_final=True)
            self._record(path)
        if observer.is_path(file):
            with contextlib.suppress(OSError):
                self._protect(path, in_place=True)

    def after_load(self, file: Any) -> None:
        """Checks whether a load is a resume. One from a buffer is attributed to the checkpoint that was opened last."""
        path = observer.path_of(file)
        if self._undecided is None or observer.is_loader_worker():
            return
        with contextlib.suppress(OSError):
            link = self._opened if path is None else self._source_of(path)
            if link is None:
                return
            if self._must_resume_from_any_file and not self._earlier.is_likely_state(link):
                self._may_have_resumed = True
            elif link in self._earlier.resume_points or self._counts_any_file:
                self._has_resumed = True
                self.on_resume(file)
                self._earlier_steps = max(self._earlier_steps, earlier_files.steps_before(link))
                if not attachment.wrapped:  # a wrapper's helper may only inspect the checkpoint
                    self._undecided.drop_links()

    def _watch_files(self) -> None:
        observer.before_write.subscribe(self._before_write)
        observer.before_read.subscribe(self._before_read)
        observer.before_rename.subscribe(self._before_rename)
        observer.before_remove.subscribe(self._before_remove)

    def _before_write(self, path: str, flags: int) -> None:
        begins_new_content = flags & (os.O_TRUNC | os.O_EXCL)
        if begins_new_content:
            with contextlib.suppress(OSError):
                if self._is_checkpoint(path):
                    self._record(path)
                else:
                    self._note_other_file(path)
        if flags & os.O_TRUNC:
            self._protect(path, in_place=True)

    def _before_read(self, path: str, is_raw: bool) -> None:
        if self._undecided is None:
            return
        if is_checkpoint_name(path):
            link = self._source_of(path)
            if link is not None:
                self._opened = link
        may_be_plain_load = self._counts_any_file and not self._has_resumed
        if may_be_plain_load or os.path.splitext(path)[1] in OTHER_SUFFIXES:
            self.after_load(path)

    def _before_rename(self, source: str, new: str) -> None:
        old = os.path.realpath(source)
        if self._earlier.is_place_to_keep(new):  # `_protect` renames it
            return
        with contextlib.suppress(OSError):
            if os.path.isdir(old):
                for path in _after_rename(self._written, old, new):
                    self._record(path)
                for path in _after_rename(self._other_files, old, new):
                    self._note_other_file(path)
            elif old in self._written or self._is_checkpoint(new):
                self._record(new)
            else:
                self._note_other_file(new)
        self._protect(new, in_place=False, is_atomic=True)

    def _before_remove(self, path: str) -> None:
        self._protect(path, in_place=False)

    # Recording what this process writes, so that the agents preserve it before the next attempt

    def _current_series(self) -> preserved.Series:
        return preserved.current_series(self._run, self._replica)

    def _record(self, path: str) -> None:
        """Records a checkpoint, once per step."""
        path = os.path.realpath(path)
        if self._written.get(path) == self._steps:
            return
        if not _may_write_checkpoints() or self._is_foreign(path):
            return
        self._written[path] = self._steps
        if path in self._other_files:
            self._other_files[path] = True
        if self._steps or self._may_have_resumed:
            self._decide(is_final=True)
        steps = self._earlier_steps + self._steps
        self._current_series().record(self._rank, path=path, steps=steps, trained=self._steps > 0)
        self._folders.add(os.path.dirname(path))
        for other in list(self._other_files):
            self._record_if_beside(other)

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
        is_relevant = self._counts_any_file or os.path.dirname(path) in self._folders
        if is_unrecorded and is_relevant:
            self._other_files[path] = True
            self._current_series().record(self._rank, path=path, steps=None, trained=self._steps > 0)

    def _is_foreign(self, path: str) -> bool:
        """Returns whether Python, submitit or slurm-ft writes this file. A function has none in the run folder."""
        if self._is_checkpointable and path.startswith(f"{self._real_run}/"):
            return True
        return "/__pycache__/" in path or bool(SUBMITIT_FILE.search(path))

    # Protecting the earlier files

    def _protect(self, path: str, in_place: bool, is_atomic: bool = False) -> None:
        """Makes sure that destroying `path` destroys no preserved file. An empty file may take its place."""
        if not self._earlier.by_identity:
            return
        link = self._earlier.find(os.stat(path, follow_symlinks=in_place))
        path = os.path.realpath(path)
        if link is None or path == os.path.realpath(link.kept):
            return
        if self._must_resume_from_any_file and link in self._earlier.resume_points:
            if is_atomic:  # a program takes that care with its state
                self._earlier.known_checkpoints.add(link)
            if self._earlier.is_likely_state(link):
                self._decide(is_final=True)
        if not link.is_linked and not self._is_still_preserved(link):
            return
        try:
            link.set_aside(path, in_place)
        except FileNotFoundError:  # another rank was faster
            pass
        except OSError as error:
            self._report("not_preserved", f"cannot keep {path} from being overwritten or deleted: {error.strerror}")

    def _is_still_preserved(self, link: PreservedFile) -> bool:
        """Returns False once some rank has resumed, and has dropped the links."""
        return any(link in series.links() for series in preserved.all_series(self._run, self._replica))

    # Deciding whether this attempt has resumed

    def _source_of(self, path: str) -> PreservedFile | None:
        """Returns the earlier checkpoint that `path` is, or of which the user has put a copy there."""
        status = os.stat(path)
        link = self._earlier.find(status)
        if link is not None:
            may_be_checkpoint = link.steps is not None or self._counts_any_file
            if may_be_checkpoint:
                return link
        return self._earlier.find_copy(path, status.st_size)

    def _decide(self, is_final: bool) -> None:
        """Drops the links if some rank has resumed. Otherwise, if `is_final`, the attempt has started over."""
        series = self._undecided
        if series is None:
            return
        is_restored = protection.restores_state() or protection.has_resumed()
        if self._has_resumed or is_restored or not series.has_links:
            self._undecided = None
            if not self._earlier_steps:
                self._earlier_steps = self._earlier.steps
            series.drop_links()
        elif is_final:
            self._refuse_if_checkpoint_ignored()
            self._undecided = None
            self._abandon(series)

    def _refuse_if_checkpoint_ignored(self) -> None:
        """Ends the run if it must resume, and surely has not loaded a checkpoint that exists."""
        if not self._must_resume or self._may_have_resumed:
            return
        if self._earlier.known_checkpoints:
            latest = self._earlier.latest_checkpoint().path
            cause = f"the retry has no result of `checkpoint()` to run, and was not seen to load {latest}"
            refusal.refuse(cause, earlier_files.SUBMITIT_REMEDY)

    def _abandon(self, series: preserved.Series) -> None:
        """Keeps the files of a series that this attempt does not continue, and tells the user where they are."""
        if not series.abandon() or not series.links():  # another rank may just have resumed
            return
        preserved.delete_superseded(self._run, self._replica)
        may_have_had_no_checkpoint = self._is_checkpointable and not self._earlier.known_checkpoints
        if self._may_have_resumed or may_have_had_no_checkpoint:
            warning = earlier_files.describe_rewritten_files(series)
        else:
            warning = earlier_files.describe_start_over(preserved.all_series(self._run, self._replica))
        self._report(f"{STARTED_OVER}{self._replica}", warning)


def _after_rename(paths: Iterable[str], old_folder: str, new_folder: str) -> list[str]:
    """Returns the new names of those paths that are in a renamed folder."""
    known = list(paths)  # another thread may add one
    return [new_folder + path.removeprefix(old_folder) for path in known if path.startswith(f"{old_folder}/")]


def _may_write_checkpoints() -> bool:
    return not protection.restores_state() and not observer.is_loader_worker()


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
        guard = CheckpointGuard(run, replica, rank)
    except OSError as error:
        warn("not_preserved", f"cannot keep the program's checkpoints from a restart that starts over: {error}")
        return
    _installed.append(guard)
    guard.on_resume = on_resume
    observer.before_update.subscribe(guard.before_update)
    observer.before_save.subscribe(guard.before_save)
    if guard.is_undecided:
        observer.after_load.subscribe(guard.after_load)
        observer.after_map.subscribe(guard.after_load)
