"""Follows the training steps and the checkpoints of the program in rank 0, and reports them to the agent.

Steps are the optimizer's, counted from the resumed checkpoint and corrected by each `{step}` in a checkpoint's name.

The run counts as protected once a checkpoint has matched the pattern and is complete. The protection is withdrawn if,
before that, the program saves an optimizer in a file that does not match, or its checkpoints do not become complete. It
is also withdrawn if a later checkpoint does not match, although its path differs from the last path only in numbers.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import signal
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from slurm_ft.core.preset import NUMBERS, Preset
from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.pending_checkpoint import PendingCheckpoint
from slurm_ft.train.runtime import progress, refusal
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.runtime.monitors.own_saves import OwnSave
from slurm_ft.train.single_replica.presets.files import SET_ASIDE, CheckpointFiles
from slurm_ft.train.single_replica.presets.journal import (
    DISCARDED,
    LOAD_STEPS,
    MAX_OPEN_WRITES,
    Journal,
    ObservedCheckpoint,
    ProcessStart,
)
from slurm_ft.train.single_replica.presets.resume_check import ResumeCheck, ResumeOptions
from slurm_ft.util import kept_files

BARE_SECONDS = 60.0
"""How long a directory without a state is watched at each step. A writer in another process needs time to start."""
NO_STEPS = "no optimizer step has been seen. If the program has no torch optimizer, call report(step=...) in its loop"


@dataclass
class _Write:
    """A checkpoint that is not complete yet. `updates` are the optimizer steps of this process before it.

    `begun_before` has the step and the updates of the checkpoint that precedes it.
    """

    files: CheckpointFiles
    report: PendingCheckpoint
    updates: int
    begun_before: tuple[int, int]
    background: threading.Thread | None = None
    began_at: float = field(default_factory=time.monotonic)

    @property
    def checkpoint(self) -> ObservedCheckpoint:
        return self.files.checkpoint


class Watcher:
    """Any thread may call the methods. `total` is the training's last step, if that is known.

    Attributes:
        newest: The training's newest complete checkpoint.
        check: Judges the resume.
        was_asked: Whether the program has been sent its save signal.
    """

    def __init__(
        self, preset: Preset, journal: Journal, start: ProcessStart, total: int | None, options: ResumeOptions
    ) -> None:
        self._preset = preset
        self._journal = journal
        self._start = start
        self.total = total
        self.resumed = journal.checkpoints.get(start.resumes)
        self.newest = self.resumed
        self.was_asked = False
        self._lock = threading.RLock()
        self._is_busy = False
        self._training_thread = threading.current_thread()
        self._first_step = self.resumed.step if self.resumed else 0
        self._updates = 0
        self._last_begun = self._first_step, 0  # the step of the latest checkpoint, and this process's updates by then
        self._writes: list[_Write] = []
        self._has_begun = False
        self._path_to_recheck = ""
        self._syncing: threading.Thread | None = None
        self._accepts_requests = False
        self._request = ""
        self.check = ResumeCheck(preset, journal, start, options)
        self._has_mismatch = False
        protection.update(unverified=self.resumed is None)

    @property
    def step(self) -> int:
        return int(progress.latest.get("step", self._first_step + self._updates))

    @property
    def is_writing(self) -> bool:
        return bool(self._writes)

    @contextlib.contextmanager
    def _exclusive(self) -> Iterator[None]:
        """A failure to observe must not end the training. It may cost this checkpoint, but never an older one."""
        with self._lock:
            was_busy = self._is_busy
            self._is_busy = True
            try:
                yield
            except OSError as error:
                warn("preset_error", f"cannot follow the program's checkpoints: {error}")
            finally:
                self._is_busy = was_busy

    # Steps

    def on_step(self, updates: int) -> None:
        """Follows an optimizer step. `updates` counts those of this process."""
        if not self._updates:
            self._training_thread = threading.current_thread()
        self._updates = updates
        if updates <= LOAD_STEPS and not self._accepts_requests:
            self._accept_requests()
        self.check.on_step(updates)
        channel = progress.channel()
        if channel is not None and not self.check.holds_back_progress and "step" not in progress.latest:
            channel.send("progress", step=self.step, phase=None, total_steps=self.total)
        if self._writes:
            self.settle(moved_on=True)

    # The statement of protection

    def on_stray_save(self, save: OwnSave) -> None:
        """Follows a save that no pattern matches. It may be an export, or the best model so far."""
        patterns = " or ".join(self._preset.checkpoints)
        problem = f"the program has saved {save.path}, which does not match {patterns}"
        remedy = f"if that is its checkpoint, pass --checkpoints {shlex.quote(save.pattern)}"
        if self.newest is not None:
            if _without_numbers(save.path).startswith(_without_numbers(self.newest.path)):  # the pattern is too narrow
                self._withdraw(problem, remedy)
            elif save.has_optimizer and not save.is_best:
                warn("preset_stray", f"{problem}; {remedy}")
        elif not self._writes and save.has_optimizer:
            self._withdraw(problem, remedy)
        elif not self._writes:
            warn("preset_stray", f"{problem}; {remedy}")

    def _withdraw(self, problem: str, remedy: str) -> None:
        """Holds until the next complete checkpoint."""
        if not self._has_mismatch and not self.check.is_partial:
            self._has_mismatch = True
            protection.update(mismatch=f"{problem} ({remedy})")

    def _confirm(self) -> None:
        self._has_mismatch = False
        protection.update(unverified=False)
        if not self.check.is_partial:
            protection.update(mismatch="")

    # Checkpoint requests

    def _accept_requests(self) -> None:
        """The agent signals the other ranks itself. This one answers for them all."""
        name = self._preset.save_signal
        channel = progress.channel()
        if not name or channel is None:
            return
        self._accepts_requests = callable(signal.getsignal(signal.Signals[name]))
        if self._accepts_requests:
            progress.COMMANDS["save"] = self._on_request
            channel.send("can_save", every="", keep=0)
        elif self._updates == LOAD_STEPS:  # an earlier step may only have created the state to load
            cost = "a time limit or a preemption costs the steps since its last checkpoint"
            warn("preset_signal", f"the program has no handler for {name}, so {cost} (see `slurm-ft docs presets`)")

    def _on_request(self, command: Mapping[str, Any]) -> None:
        if not command.get("periodic"):
            self._request = str(command.get("id", ""))
        number = signal.Signals[self._preset.save_signal]
        if callable(signal.getsignal(number)):  # the program may have left its training loop
            self.was_asked |= not command.get("periodic")
            os.kill(os.getpid(), number)
        self.answer_with_newest()

    def answer_with_newest(self) -> None:
        """Answers the open request if no step has followed the newest checkpoint."""
        with self._lock:
            if self._request and not self._writes and self.newest and self.newest.step == self.step:
                self._new_report(self.newest).finish(self.newest.path)

    def _new_report(self, checkpoint: ObservedCheckpoint) -> PendingCheckpoint:
        request = self._request
        self._request = ""
        report = PendingCheckpoint(request or checkpoint.id, checkpoint.step, not request, final=False, removable=False)
        report.all_ranks = False
        return report

    # Writes

    def before_write(self, path: str, values: dict[str, str], target: str, is_mkdir: bool = False) -> None:
        """Precedes the creation or replacement of `target`, which is the checkpoint at `path` or lies in it."""
        with self._lock:
            if self._is_busy:  # this thread keeps or restores files
                return
            with self._exclusive():
                thread = threading.current_thread()
                background = None if thread is self._training_thread else thread
                write = next((write for write in self._writes if write.checkpoint.path == path), None)
                if write and (write.updates == self._updates or background):
                    write.background = background or write.background
                elif write and not is_mkdir and self._is_bare_directory(write):
                    self._forget(write)
                    self._begin(path, values, background)
                elif self._begins_checkpoint(path, values, target, is_mkdir):
                    self._begin(path, values, background)

    def _is_bare_directory(self, write: _Write) -> bool:
        """A program with a tracker may be writing the files in another process."""
        return not self._preset.tracker and os.path.isdir(write.checkpoint.path) and not write.files.has_state

    def _begins_checkpoint(self, path: str, values: Mapping[str, str], target: str, is_mkdir: bool) -> bool:
        is_numbered = any(name in values for name in NUMBERS)
        if is_mkdir and (os.path.exists(target) or not (is_numbered or self._updates)):
            return False
        is_known = any(each.path == path and each.state != DISCARDED for each in self._own_checkpoints())
        if is_numbered and is_known and not self._repeats_unproven(path):  # the program may add files to it later
            return os.path.exists(target)
        if is_numbered or self.step > 0:
            return True
        if os.path.isfile(target):  # the first write may hold only the initial weights
            warn("preset_no_steps", f"{path} does not count as a checkpoint, because {NO_STEPS}")
        return False

    def _repeats_unproven(self, path: str) -> bool:
        """Returns whether the program has come back to a checkpoint that it has not resumed from (resume.py)."""
        is_unproven = self.resumed is not None and self.resumed.path == path and not self.resumed.is_complete
        return is_unproven and self._updates > 0 and not self._has_begun

    def _own_checkpoints(self) -> list[ObservedCheckpoint]:
        return self._journal.of_training(self._start.training)

    def _begin(self, path: str, values: dict[str, str], background: threading.Thread | None) -> None:
        if not self._has_begun:
            if not self.check.admits(path, values):
                return
            if self._repeats_unproven(path) and "step" in values:  # it has started that many steps earlier
                self._last_begun = self._first_step - self._updates, 0
            self._require_own_path(path)
            self._spare_older_file(path)
            self._path_to_recheck = path
        elif self._path_to_recheck:  # a replica that began at the same moment had not recorded its checkpoint yet
            with contextlib.suppress(OSError):  # this checkpoint must still be recorded; the next one tries again
                self._require_own_path(self._path_to_recheck)
                self._path_to_recheck = ""
        self._has_begun = True
        for write in self._writes:
            if background is not None and write.background is background:
                write.background = None  # its thread has moved on to this checkpoint
        self.settle(moved_on=False)
        for write in [write for write in self._writes if write.checkpoint.path == path]:
            self._give_up(write)
        while len(self._writes) >= MAX_OPEN_WRITES:
            self._give_up(self._writes[0])
        begun_before = self._last_begun
        step = self._step_of(values, is_training_thread=background is None)
        checkpoint = ObservedCheckpoint(self._start.training, path, values, step, self._start.ranks)
        files = CheckpointFiles(self._preset, checkpoint, self._journal)
        at_same_path = [each for each in self._own_checkpoints() if each.path == path and each.is_complete]
        files.note_stale_evidence(at_same_path[-1] if at_same_path else None)
        self.check.record(checkpoint, is_training_thread=background is None)
        self._journal.write(checkpoint)
        report = self._new_report(checkpoint)
        report.announce()
        self._writes.append(_Write(files, report, self._updates, begun_before, background))

    def _spare_older_file(self, path: str) -> None:
        """The user may have expected the run to continue a checkpoint that was written without slurm-ft."""
        if self._journal.checkpoints or not os.path.isfile(path):
            return
        kept = Path(path).parent / SET_ASIDE / f"{os.path.basename(path)}.{int(os.path.getmtime(path))}"
        if kept_files.link(Path(path), kept):
            warn(
                "preset_older_file",
                f"the program overwrites {path}, which is from before this run; that file is now {kept}. If the run "
                "was meant to continue it but has started from step 0, also give the program its own option to resume",
            )

    def _step_of(self, values: Mapping[str, str], is_training_thread: bool) -> int:
        """Returns the step of a new checkpoint. A restart resumes from the highest."""
        step = int(values.get("step", self.step))
        if not is_training_thread:
            return step
        last_step, last_updates = self._last_begun
        if step <= last_step and self._updates > last_updates and self._own_checkpoints():
            step = last_step + self._updates - last_updates  # the program counts anew in each epoch, fold or phase
        if step >= last_step:  # otherwise it has moved or copied an older one
            self._last_begun = step, self._updates
        if "step" in values and step >= last_step:  # the name is more reliable than a count of optimizer calls
            self._first_step = step - self._updates
        return step

    def _require_own_path(self, path: str) -> None:
        for other in self._journal.other_replicas():
            other.refresh()
            if any(checkpoint.path == path for checkpoint in other.checkpoints.values()):
                hint = "give each replica a directory of its own, with $SLURM_FT_REPLICA, or use --replicas 1"
                refusal.refuse(f"replica {other.folder.name} writes its checkpoint to {path} too", hint)

    def _forget(self, write: _Write) -> None:
        """Leaves the directory alone. A later save into it begins anew."""
        if write is self._writes[-1]:
            self._last_begun = write.begun_before
        self._writes.remove(write)
        write.report.finish(wrote=False)
        write.checkpoint.state = DISCARDED
        self._journal.write(write.checkpoint)

    def _give_up(self, write: _Write) -> None:
        why = write.files.what_is_missing() or "nothing shows that its write has ended"
        reason = f"{write.checkpoint.path} has not become complete: {why}"
        self._writes.remove(write)
        write.report.finish(wrote=False, error=reason)
        if self.newest is None:
            self._withdraw(reason, "correct --checkpoints or the preset")

    @property
    def awaits_background(self) -> bool:
        with self._lock:
            return any(write.background and write.background.is_alive() for write in self._writes)

    def settle(self, moved_on: bool) -> None:
        """Records the writes that have become complete. `moved_on` means that all ranks have returned from theirs."""
        with self._exclusive():
            for write in list(self._writes):
                if self._is_bare_directory(write):  # no reason to wait for the GPU
                    if moved_on and not write.background and time.monotonic() - write.began_at > BARE_SECONDS:
                        self._forget(write)
                elif self._has_ended(write, moved_on) and not write.files.what_is_missing():
                    self._complete(write)

    def _has_ended(self, write: _Write, moved_on: bool) -> bool:
        if write.files.proves_itself:
            return True
        if write.background and write.background.is_alive() and not write.files.has_end_marker:
            return False
        if moved_on:
            _wait_for_gpu()
        return moved_on

    def _complete(self, write: _Write) -> None:
        write.files.record_complete()
        if self.newest and self.newest.step == write.checkpoint.step:
            _warn_of_twins(self.newest.path, write.checkpoint.path)
        self.newest = write.checkpoint
        while (older := self._writes.pop(0)) is not write:
            older.report.finish(wrote=False)
        write.report.finish(write.checkpoint.path)
        self._confirm()
        self._syncing = threading.Thread(target=_sync, args=(write.files, self._syncing), name="slurm-ft sync")
        self._syncing.start()

    def close(self) -> None:
        """Ends the open writes, and waits until the complete checkpoints are on disk."""
        with self._lock:
            while self._writes:
                self._writes.pop().report.finish(wrote=False)
        if self._syncing is not None:
            self._syncing.join()


def describe_protection() -> None:
    protection.update(
        resumes=True,
        own_checkpoints=True,
        reason="the program keeps its own checkpoints",
        remedy="make it save more often",
    )


def _warn_of_twins(first: str, second: str) -> None:
    """One of them may be an average, or the best model."""
    if first != second and os.path.exists(first):
        remedy = "unless either can be resumed, narrow the pattern, for example with its parent folder"
        warn("preset_twins", f"both {first} and {second} match the pattern at the same step; {remedy}")


def _without_numbers(path: str) -> str:
    return re.sub("[0-9]+", "0", os.path.join(path, ""))


def _wait_for_gpu() -> None:
    """A step shows that the other ranks have moved on only once its collectives have run, not when they are queued."""
    cuda = sys.modules.get("torch.cuda")
    if cuda is not None and cuda.is_initialized() and not cuda.is_current_stream_capturing():
        cuda.current_stream().synchronize()


def _sync(files: CheckpointFiles, previous: threading.Thread | None) -> None:
    if previous is not None:
        previous.join()
    try:
        files.sync()
    except OSError as error:
        warn("preset_error", f"cannot flush {files.checkpoint.path}, so the checkpoint before it is kept too: {error}")
