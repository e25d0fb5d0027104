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
from collections.abc import Callable
from typing import Any

from slurm_ft import env
from slurm_ft.run_folder import preserved
from slurm_ft.run_folder.preserved import STARTED_OVER, PreservedFile
from slurm_ft.train.notices import warn
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import attachment, refusal
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.runtime.monitors.own_saves import OTHER_SUFFIXES, is_checkpoint_name
from slurm_ft.train.runtime.monitors.weights import STEPS

MIN_STEP_SHARE = 0.5
MIN_SIZE_SHARE = 0.1
"""A program has resumed only if it loads a file that is this recent and this large, compared with the others. An early
file may be a cache, and a small one a history of losses."""
MAX_OTHER_FILES = 1000
"""Limits the memory of a program that writes a file for each sample."""
SUBMITIT_FILE = re.compile(r"\d_(result|submitted)\.pkl[\w.]*$")
"""submitit's pickles, which hold no training."""
SUBMITIT_REMEDY = (
    "submit the function again with the arguments that make it load that file. A retry resumes by itself if the "
    "function loads its latest checkpoint whenever there is one"
)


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
        self._earlier_steps = 0  # of the attempts that this one continues
        self._written: dict[str, int] = {}  # the steps at which each path was last recorded
        self._other_files: dict[str, bool] = {}  # those written last, and whether they are recorded
        self._folders: set[str] = set()  # of the recorded checkpoints
        self._opened: PreservedFile | None = None
        self._has_resumed = False
        self._may_have_resumed = False  # it has read an earlier file, which may be its state or a configuration
        self._is_checkpointable = False
        self._must_resume = False
        self._guarded: dict[tuple[int, int], PreservedFile] = {}
        self._resume_points: set[PreservedFile] = set()
        self._known_checkpoints: set[PreservedFile] = (
            set()
        )  # unlike a file that is merely rewritten, which may be a log
        self._undecided: preserved.Series | None = None
        self._undecided_steps = 0
        for series in preserved.all_series(run, replica):
            links = series.links()
            self._guarded.update((link.identity, link) for link in links)
            self._resume_points.update(resume_points(links))
            if links and not series.is_abandoned:
                self._undecided = series
                self._undecided_steps = preserved.steps_of(links)
                self._known_checkpoints = set(filter(_is_known_checkpoint, links))
        if self._guarded:
            self._watch_files()

    @property
    def is_undecided(self) -> bool:
        return self._undecided is not None

    def watch_checkpointable(self, must_resume: bool) -> None:
        """Precedes a submitit function with a `checkpoint` method. It has progress to save, even without torch.

        Without a torch optimizer, a checkpoint may look like a log or a configuration, so a repeated call is judged by
        its files. It has resumed if it reads an earlier file with a name like `*.pt` or, without such files, a file
        that was written repeatedly. If it reads no earlier file, the job fails before it overwrites a file with such a
        name or replaces a file by renaming. In other cases it runs on, and a warning says where the files are kept.
        """
        self._is_checkpointable = True
        self._must_resume = must_resume
        if self._counts_any_file:  # its state may be as small as a counter
            saved = [link for link in self._guarded.values() if link.steps is not None]
            self._resume_points.update(saved)
            self._other_files.update((link.path, True) for link in saved)
        self._watch_files()

    @property
    def _counts_any_file(self) -> bool:
        """Whether each rewritten file may be a checkpoint, and reading any written file may be a resume."""
        return self._is_checkpointable and not self._steps and not self._undecided_steps

    def _is_checkpoint(self, path: str) -> bool:
        return is_checkpoint_name(path) or (self._counts_any_file and os.path.realpath(path) in self._other_files)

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
            if is_first and self._written:
                preserved.current_series(self._run, self._replica).record(self._rank, trained=True)
        if not protection.restores_state():
            self._watch_files()

    def before_save(self, file: Any, saved: Any = None) -> None:
        path = observer.path_of(file)
        if path is None or not _may_write_checkpoints():
            return
        self._watch_files()
        with contextlib.suppress(OSError):
            if not self._undecided_steps:  # a program without an optimizer shows no other sign of training
                self._decide(is_final=True)
            self._record(path)
        if observer.is_path(file):
            with contextlib.suppress(OSError):
                self._protect(path, in_place=True)

    def after_load(self, file: Any) -> None:
        """Follows a successful load. One from a buffer is attributed to the checkpoint that was opened last."""
        path = observer.path_of(file)
        if self._undecided is None or observer.is_loader_worker():
            return
        with contextlib.suppress(OSError):
            link = self._opened if path is None else self._source_of(path)
            if link is None:
                return
            is_likely_state = link in (self._known_checkpoints or self._resume_points)
            if self._must_resume and self._counts_any_file and not is_likely_state:
                self._may_have_resumed = True
            elif link in self._resume_points or self._counts_any_file:
                self._has_resumed = True
                self.on_resume(file)
                self._earlier_steps = max(self._earlier_steps, link.steps or 0)
                if not attachment.wrapped:  # a wrapper's helper may only inspect the checkpoint
                    self._undecided.drop_links()

    def _watch_files(self) -> None:
        observer.before_write.subscribe(self._before_write)
        observer.before_read.subscribe(self._before_read)
        observer.before_rename.subscribe(self._before_rename)
        observer.before_remove.subscribe(self._before_remove)

    def _before_write(self, path: str, flags: int) -> None:
        if flags & (os.O_TRUNC | os.O_EXCL):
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
            self._opened = self._source_of(path) or self._opened
        may_be_plain_load = self._counts_any_file and not self._has_resumed
        if may_be_plain_load or os.path.splitext(path)[1] in OTHER_SUFFIXES:
            self.after_load(path)

    def _before_rename(self, source: str, new: str) -> None:
        old = os.path.realpath(source)
        if any(new == link.kept for link in self._guarded.values() if not link.is_linked):  # by `_protect`
            return
        with contextlib.suppress(OSError):
            if os.path.isdir(old):
                for path in [path for path in list(self._written) if path.startswith(f"{old}/")]:
                    self._record(new + path.removeprefix(old))
                for path in [path for path in list(self._other_files) if path.startswith(f"{old}/")]:
                    self._note_other_file(new + path.removeprefix(old))
            elif old in self._written or self._is_checkpoint(new):
                self._record(new)
            else:
                self._note_other_file(new)
        self._protect(new, in_place=False, is_atomic=True)

    def _before_remove(self, path: str) -> None:
        self._protect(path, in_place=False)

    # What the hooks do

    def _link_of(self, status: os.stat_result) -> PreservedFile | None:
        return self._guarded.get((status.st_ino, status.st_mtime_ns))

    def _source_of(self, path: str) -> PreservedFile | None:
        """Like `_link_of`, but also recognizes a preserved checkpoint that the user has copied back."""
        status = os.stat(path)
        link = self._link_of(status)
        if link is not None and (link.steps is not None or self._counts_any_file):
            return link
        place = os.path.realpath(path), status.st_size
        return next((point for point in self._resume_points if (point.path, point.size) == place), None)

    def _record(self, path: str) -> None:
        path = os.path.realpath(path)
        if self._written.get(path) == self._steps or not _may_write_checkpoints() or self._is_foreign(path):
            return
        self._written[path] = self._steps
        if path in self._other_files:
            self._other_files[path] = True
        if self._steps or self._may_have_resumed:
            self._decide(is_final=True)
        steps = self._earlier_steps + self._steps
        series = preserved.current_series(self._run, self._replica)
        series.record(self._rank, path=path, steps=steps, trained=self._steps > 0)
        self._folders.add(os.path.dirname(path))
        for other in list(self._other_files):
            self._record_if_beside(other)

    def _note_other_file(self, path: str) -> None:
        """A file such as a configuration belongs to the checkpoints in its folder, which may follow later."""
        path = os.path.realpath(path)
        if self._is_foreign(path):
            return
        self._other_files.setdefault(path, False)
        self._record_if_beside(path)
        if len(self._other_files) > MAX_OTHER_FILES:
            self._other_files.pop(next(iter(self._other_files)), None)

    def _is_foreign(self, path: str) -> bool:
        """Returns whether Python, submitit or slurm-ft writes this file. A function has none in the run folder."""
        is_in_run_folder = self._is_checkpointable and path.startswith(f"{self._real_run}/")
        return is_in_run_folder or "/__pycache__/" in path or bool(SUBMITIT_FILE.search(path))

    def _record_if_beside(self, path: str) -> None:
        is_relevant = self._counts_any_file or os.path.dirname(path) in self._folders
        if self._other_files.get(path) is False and is_relevant:
            self._other_files[path] = True
            series = preserved.current_series(self._run, self._replica)
            series.record(self._rank, path=path, steps=None, trained=self._steps > 0)

    def _protect(self, path: str, in_place: bool, is_atomic: bool = False) -> None:
        """Makes sure that destroying `path` destroys no preserved file. An empty file may take its place."""
        if not self._guarded:
            return
        status = os.stat(path, follow_symlinks=in_place)
        link = self._link_of(status)
        path = os.path.realpath(path)
        if link is None or path == os.path.realpath(link.kept):
            return
        if self._must_resume and self._counts_any_file and link in self._resume_points:
            if is_atomic:  # a program takes that care with its state
                self._known_checkpoints.add(link)
            if link in self._known_checkpoints or not self._known_checkpoints:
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

    def _decide(self, is_final: bool) -> None:
        """Drops the links if some rank has resumed. Otherwise, if `is_final`, the attempt has started over."""
        series = self._undecided
        if series is None:
            return
        is_restored = protection.restores_state() or protection.has_resumed()
        if self._has_resumed or is_restored or not series.has_links:
            self._undecided = None
            self._earlier_steps = self._earlier_steps or self._undecided_steps
            series.drop_links()
        elif is_final and self._must_resume and self._known_checkpoints and not self._may_have_resumed:
            latest = max(self._known_checkpoints, key=lambda link: (link.steps or 0, link.size)).path
            refusal.refuse(
                f"the retry has no result of `checkpoint()` to run, and was not seen to load {latest}", SUBMITIT_REMEDY
            )
        elif is_final:
            self._undecided = None
            if series.abandon() and series.links():  # another rank may just have resumed
                preserved.delete_superseded(self._run, self._replica)
                if self._may_have_resumed or (self._is_checkpointable and not self._known_checkpoints):
                    warning = _describe_rewritten_files(series)
                else:
                    warning = describe(preserved.all_series(self._run, self._replica))
                self._report(f"{STARTED_OVER}{self._replica}", warning)


def resume_points(links: list[PreservedFile]) -> list[PreservedFile]:
    """Returns the files that hold the training's state, the most advanced last."""
    min_steps = MIN_STEP_SHARE * preserved.steps_of(links)
    recent = [link for link in links if link.steps is not None and link.steps >= min_steps]
    min_size = MIN_SIZE_SHARE * max((link.size for link in recent), default=0)
    return sorted((link for link in recent if link.size >= min_size), key=lambda link: link.steps or 0)


def describe(known: list[preserved.Series]) -> str:
    """Returns the warning for a program that has started over."""
    newest = [points[-1] for series in known if series.is_abandoned and (points := resume_points(series.links()))]
    best = max(newest, key=lambda link: link.steps or 0)
    steps = f", written after {best.steps} optimizer steps," if best.steps else ""
    places = " and ".join(link.root for link in newest)
    remedy = "submit again with the script's option for resuming"
    if os.environ.get("SUBMITIT_EXECUTOR") == "slurm_ft":
        remedy = SUBMITIT_REMEDY
    return (
        f"the program has started over instead of loading its latest checkpoint. Its earlier checkpoints are kept in "
        f"{places}. To resume, stop the run, copy {best.kept}{steps} and the files that belong to it back to "
        f"{os.path.dirname(best.path)}, and {remedy}"
    )


def _describe_rewritten_files(series: preserved.Series) -> str:
    """Returns the warning for a function that may have had no checkpoint to load."""
    places = " and ".join(sorted({link.root for link in series.links()}))
    return (
        f"the retry was not seen to load a checkpoint. The function's earlier files are kept in {places}. "
        f"If it has started over, stop the run, copy its checkpoint back, and {SUBMITIT_REMEDY}"
    )


def _is_known_checkpoint(link: PreservedFile) -> bool:
    return link.steps is not None and (link.steps > 0 or is_checkpoint_name(link.path))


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
    try:
        guard = CheckpointGuard(variables[0], variables[1], variables[2])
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
