"""Follows the training steps and the checkpoints of the program in rank 0, and reports them to the agent."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NoReturn

from slurm_ft.core.preset import NUMBERS, Preset
from slurm_ft.train.notices import warn
from slurm_ft.train.presets.files import CheckpointFiles
from slurm_ft.train.presets.journal import DISCARDED, MAX_OPEN_WRITES, Checkpoint, Journal, Start
from slurm_ft.train.recovery.pending_checkpoint import PendingCheckpoint
from slurm_ft.train.runtime import progress, protection, refusal

LOAD_STEPS = 3
"""The optimizer steps by which a program must have read its checkpoint. Some take one to create the state to load."""
NO_STEPS = "no optimizer step has been seen. If the program has no torch optimizer, call report(step=...) in its loop"
STARTED_OVER_HINT = "its checkpoints are intact. Correct --resume-args or the preset, and submit again with --run-dir"


@dataclass
class _Write:
    """A checkpoint that is not complete yet. `updates` are the optimizer steps of this process before it."""

    files: CheckpointFiles
    report: PendingCheckpoint
    updates: int
    background: threading.Thread | None = None

    @property
    def checkpoint(self) -> Checkpoint:
        return self.files.checkpoint


class Watcher:
    """Any thread may call the methods. `total` is the training's last step, if that is known.

    Attributes:
        newest: The training's newest complete checkpoint.
        was_asked: Whether the program has been sent its save signal.
    """

    def __init__(self, preset: Preset, journal: Journal, start: Start, total: int | None) -> None:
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
        self._writes: list[_Write] = []
        self._has_begun = False
        self._syncing: threading.Thread | None = None
        self._request = ""
        self._stray_file = ""
        self._unread: set[str] = set()  # reading any of these files shows that the program resumes
        if self.resumed:
            files = CheckpointFiles(preset, self.resumed, journal)
            self._unread = set(map(os.path.realpath, files.state_files(journal.files(self.resumed))))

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

    # Verifying the resume

    def on_read(self, path: str) -> None:
        if self._unread and self.resumed and not self._is_busy and os.path.realpath(path) in self._unread:
            self._unread = set()
            progress.report_phase("healed", source="disk", step=self.resumed.step)

    def require_resume(self, moment: str) -> None:
        if self._unread and self.resumed:
            _refuse(f"the program {moment} without loading {self.resumed.path}")

    def _require_advance(self, path: str, values: Mapping[str, str]) -> None:
        """A program may read a checkpoint and still count from zero, as if it were fine-tuning."""
        for name in NUMBERS:
            if self.resumed is None or name not in values or name not in self.resumed.values:
                continue
            advance = int(values[name]) - int(self.resumed.values[name])
            if advance < 0 or (advance == 0 and name == "step" and self._updates >= LOAD_STEPS):
                _refuse(f"the program has started over: it was to resume from {self.resumed.path}, but writes {path}")

    # Steps

    def on_step(self, updates: int) -> None:
        """Follows an optimizer step. `updates` counts those of this process."""
        if not self._updates:
            self._training_thread = threading.current_thread()
            self._accept_requests()
        self._updates = updates
        if updates >= LOAD_STEPS:
            self.require_resume("trains")
        channel = progress.channel()
        if channel is not None and not self._unread and "step" not in progress.latest:
            channel.send("progress", step=self.step, phase=None, total_steps=self.total)
        if self._writes:
            self.settle(moved_on=True)
        if self._stray_file and not self._has_begun:
            patterns = " or ".join(self._preset.checkpoints)
            self._doubt(f"the program has saved {self._stray_file}, which does not match {patterns}")
        self._stray_file = ""

    def _doubt(self, reason: str) -> None:
        if self.newest is None:
            protection.update(resumes=False, reason=reason, remedy="correct --checkpoints or the preset")

    # Checkpoint requests

    def _accept_requests(self) -> None:
        """The agent signals the other ranks itself. This one answers for them all."""
        name = self._preset.save_signal
        channel = progress.channel()
        if not name or channel is None:
            return
        if not callable(signal.getsignal(signal.Signals[name])):
            cost = "a time limit or a preemption costs the steps since its last checkpoint"
            warn("preset_signal", f"the program has no handler for {name}, so {cost} (see `slurm-ft docs presets`)")
            return
        progress.COMMANDS["save"] = self._on_request
        channel.send("can_save", every="", keep=0)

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

    def _new_report(self, checkpoint: Checkpoint) -> PendingCheckpoint:
        request = self._request
        self._request = ""
        report = PendingCheckpoint(request or checkpoint.id, checkpoint.step, not request, final=False, removable=False)
        report.all_ranks = False
        return report

    # Writes

    def on_stray_save(self, path: str) -> None:
        """Notes a torch.save() outside the checkpoints. It may still be renamed to one."""
        if self._updates:
            self._stray_file = path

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
                elif self._begins_checkpoint(path, values, target, is_mkdir):
                    self._begin(path, values, background)

    def _begins_checkpoint(self, path: str, values: Mapping[str, str], target: str, is_mkdir: bool) -> bool:
        is_numbered = any(name in values for name in NUMBERS)
        if is_mkdir and (os.path.exists(target) or not (is_numbered or self._updates)):
            return False
        is_known = any(each.path == path and each.state != DISCARDED for each in self._own_checkpoints())
        if is_numbered and is_known:  # the program may add files to it later
            return os.path.exists(target)
        if is_numbered or self.step > 0:
            return True
        if os.path.isfile(target):  # the first write may hold only the initial weights
            warn("preset_no_steps", f"{path} does not count as a checkpoint, because {NO_STEPS}")
        return False

    def _own_checkpoints(self) -> list[Checkpoint]:
        return self._journal.of_training(self._start.training)

    def _begin(self, path: str, values: dict[str, str], background: threading.Thread | None) -> None:
        if not self._has_begun:
            self.require_resume(f"writes {path}")
            self._require_advance(path, values)
            self._require_own_path(path)
        self._has_begun = True
        for write in self._writes:
            if background is not None and write.background is background:
                write.background = None  # its thread has moved on to this checkpoint
        self.settle(moved_on=False)
        for write in [write for write in self._writes if write.checkpoint.path == path]:
            self._give_up(write)
        while len(self._writes) >= MAX_OPEN_WRITES:
            self._give_up(self._writes[0])
        if "step" in values and background is None:  # the name is more reliable than a count of optimizer calls
            self._first_step = int(values["step"]) - self._updates
        step = int(values.get("step", self.step))
        checkpoint = Checkpoint(self._start.training, path, values, step, self._start.ranks)
        files = CheckpointFiles(self._preset, checkpoint, self._journal)
        at_same_path = [each for each in self._own_checkpoints() if each.path == path and each.is_complete]
        files.note_stale_evidence(at_same_path[-1] if at_same_path else None)
        self._journal.write(checkpoint)
        report = self._new_report(checkpoint)
        report.announce()
        self._writes.append(_Write(files, report, self._updates, background))

    def _require_own_path(self, path: str) -> None:
        for other in self._journal.other_replicas():
            other.refresh()
            if any(checkpoint.path == path for checkpoint in other.checkpoints.values()):
                hint = "give each replica a directory of its own, with $SLURM_FT_REPLICA, or use --replicas 1"
                refusal.refuse(f"replica {other.folder.name} writes its checkpoint to {path} too", hint)

    def _give_up(self, write: _Write) -> None:
        why = write.files.what_is_missing() or "nothing shows that its write has ended"
        reason = f"{write.checkpoint.path} has not become complete: {why}"
        self._writes.remove(write)
        write.report.finish(wrote=False, error=reason)
        self._doubt(reason)

    @property
    def awaits_background(self) -> bool:
        with self._lock:
            return any(write.background and write.background.is_alive() for write in self._writes)

    def settle(self, moved_on: bool) -> None:
        """Records the writes that have become complete. `moved_on` means that all ranks have returned from theirs."""
        with self._exclusive():
            for write in list(self._writes):
                if self._has_ended(write, moved_on) and not write.files.what_is_missing():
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
        self.newest = write.checkpoint
        while (older := self._writes.pop(0)) is not write:
            older.report.finish(wrote=False)
        write.report.finish(write.checkpoint.path)
        describe_protection()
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


def _refuse(cause: str) -> NoReturn:
    refusal.refuse(cause, STARTED_OVER_HINT)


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
