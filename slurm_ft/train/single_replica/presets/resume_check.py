"""Acts on the verdict of verification.py: reports the resume, or stops the program with its checkpoints intact.

A resume is also unverified if the shapes differ, if a new fold or phase starts, or if only a background thread has
written the checkpoint. Reports then name neither the resumed step nor the updates lost, and `status` counts on from the
intended checkpoint. A new fold or phase is known only once it has made an update.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from slurm_ft.core.preset import Preset
from slurm_ft.train.notices import warn
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import progress, refusal
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.single_replica.presets import resume
from slurm_ft.train.single_replica.presets.files import CheckpointFiles
from slurm_ft.train.single_replica.presets.journal import LOAD_STEPS, Journal, ObservedCheckpoint, ProcessStart
from slurm_ft.train.world import volatile
from slurm_ft.util.debug_log import suppress_logged

if TYPE_CHECKING:
    from slurm_ft.train.single_replica.presets.verification import ResumeVerdict, Verifier

FIRST_CHECKPOINTS = 2
"""The very first may precede the training, and be left out after a resume."""
HINT = (
    "its checkpoints are intact. Correct --resume-args, the preset or the program, and submit again with --run-dir. "
    "If the program is right, as when a new phase begins there, add --force-resume"
)


class ResumeOptions(NamedTuple):
    """The run's options of these names."""

    require_protection: bool = False
    rehearse: bool = False
    force_resume: bool = False


class ResumeCheck:
    """Runs in rank 0. `is_partial` says that the program has restored only a part of its state."""

    def __init__(self, preset: Preset, journal: Journal, start: ProcessStart, options: ResumeOptions) -> None:
        self._preset = preset
        self._journal = journal
        self._start = start
        self._training = start.training
        self._options = options
        self._resumed = journal.checkpoints.get(start.resumes)
        self._saved = journal.state(self._resumed) if self._resumed else None
        self._is_open = self._resumed is not None
        self._latest: list[ObservedCheckpoint] = []  # those since the last update
        self._has_stepped = False
        self._loaded = ""  # the last file that the program has loaded before the verdict
        self._updates = 0
        self.is_partial = False
        trained = [each for each in journal.starts.values() if each.training == start.training and each.id != start.id]
        self._is_rehearsal = bool(trained) and trained[-1].rehearsed
        self.wants_rehearsal = options.rehearse and not any(each.rehearsed for each in journal.starts.values())

    @functools.cached_property
    def _verifier(self) -> Verifier | None:
        with suppress_logged("a resume is not verified", Exception):  # the program's torch or Python may be too old
            from slurm_ft.train.single_replica.presets.verification import Verifier

            return Verifier(self._saved)
        return None

    @property
    def holds_back_progress(self) -> bool:
        """The controller takes a step for a recovery."""
        return self._is_open and self._updates < LOAD_STEPS

    def after_load(self, file: Any) -> None:
        path = observer.path_of(file)
        if path and self._is_open:
            self._loaded = os.path.abspath(path)

    def before_update(self, optimizer: Any, step: int) -> None:
        self._has_stepped = True
        if self._verifier:
            self._note_end_of_phase(is_over=self._verifier.is_new(optimizer))
            self._verifier.before_update(optimizer)
        if self._is_open and (not self._verifier or self._verifier.is_ready(step)):
            self.conclude()

    def _note_end_of_phase(self, is_over: bool) -> None:
        """A program that resumes from such a checkpoint rightly makes its first update without the saved state."""
        latest = self._latest
        self._latest = []
        for checkpoint in latest if is_over else ():
            checkpoint.ends_phase = True
            with contextlib.suppress(OSError):
                self._journal.write(checkpoint)

    def after_update(self) -> None:
        if self._verifier:
            self._verifier.after_update()

    def on_step(self, updates: int) -> None:
        """Follows an optimizer's step, or one that the program reports."""
        self._updates = updates
        if not self._has_stepped and (not self._saved or updates >= LOAD_STEPS):
            self.conclude()
        if not (self.holds_back_progress or self._start.has_trained):
            self._start.has_trained = True
            with contextlib.suppress(OSError):
                self._journal.write(self._start)

    def record(self, checkpoint: ObservedCheckpoint, is_training_thread: bool) -> None:
        """Precedes a checkpoint's first write. In any other thread, the training may be at a later step."""
        may_be_initial = not is_training_thread and checkpoint.step <= LOAD_STEPS
        if self._has_stepped and self._verifier and not may_be_initial:
            self._journal.write_state(checkpoint, self._verifier.capture(with_values=is_training_thread))
            self._latest.append(checkpoint)

    def admits(self, path: str, values: Mapping[str, str]) -> bool:
        """Precedes the first checkpoint of this process. Returns whether it may replace the resumed one.

        Before the first update nothing can be compared, and nothing has been trained that it could add.
        """
        if self._resumed is None:
            return True
        if self._resumed.is_complete or path != self._resumed.path:  # it may have resumed from the one before
            self._require_advance(self._resumed, path, values)
        self.conclude()
        is_replaced_anyway = path == self._resumed.path and not self._resumed.kept
        return not (self._is_open and self._saved) or is_replaced_anyway

    def _require_advance(self, resumed: ObservedCheckpoint, path: str, values: Mapping[str, str]) -> None:
        """A program may load a checkpoint and still count from zero, as if it were fine-tuning.

        It then comes back to its first checkpoint. A lower number alone may be that of another phase, or a rollback.
        """
        written = self._journal.of_training(self._training)[:FIRST_CHECKPOINTS]
        is_repeated = any(volatile.mask(each.path) == volatile.mask(path) for each in written)
        if not is_repeated or resumed.ends_phase or self._options.force_resume:
            return
        for name in ("epoch", "step"):
            if name not in values or name not in resumed.values:
                continue
            advance = int(values[name]) - int(resumed.values[name])
            if advance > 0:
                return
            if advance < 0 or (advance == 0 and name == "step" and self._updates >= LOAD_STEPS):
                self._refuse(f"the program has started over: it was to resume from {resumed.path}, but writes {path}")

    def conclude(self) -> None:
        """Judges the resume by what is known now. Does nothing before the program's first step."""
        resumed = self._resumed
        if resumed is None or not self._is_open or not (self._has_stepped or self._updates):
            return
        self._is_open = False
        if not (self._saved and self._has_stepped and self._verifier):
            self._report(resumed, doubt="no optimizer's state is known from both the save and the resume")
            return
        verdict = self._verifier.verdict()
        if not (resumed.is_complete or self._options.force_resume):
            self._judge_unproven(resumed, verdict)
        if resumed.was_ignored:
            self._report(resumed, doubt="the program has not loaded it, so its write may not have ended")
            return
        is_suspect = verdict.has_started_over or bool(verdict.lacking)
        if is_suspect and resumed.ends_phase:
            self._report(resumed, doubt="the program goes on with a new optimizer, as it did before")
            return
        if is_suspect and self._options.force_resume:
            self._report(resumed, doubt="the program trains without some of that state, as --force-resume allows")
            return
        if verdict.has_started_over:
            self._refuse(f"the program has started over: it trains without the state of {resumed.path}")
        if verdict.lacking:
            problem = f"the program has not restored {' and '.join(verdict.lacking)} from {resumed.path}"
            if self._options.require_protection:
                self._refuse(f"--require-protection: {problem}")
            self.is_partial = True
            protection.update(mismatch=f"{problem} (make it save and load all of its state)")
        self._report(resumed, verdict.lacking, verdict.doubt)

    def _judge_unproven(self, resumed: ObservedCheckpoint, verdict: ResumeVerdict) -> None:
        """Records what the program has made of a checkpoint whose write may not have ended (resume.py)."""
        older = [each for each in self._journal.of_training(self._training) if each.is_complete]
        loaded = Path(self._loaded)
        has_loaded_older = any(loaded.is_relative_to(each.path) for each in older if each.path != resumed.path)
        is_verified = not (verdict.has_started_over or verdict.lacking or verdict.doubt)
        resumed.was_ignored = not is_verified and (has_loaded_older or verdict.has_started_over)
        with contextlib.suppress(OSError):
            self._journal.write(resumed)
            if is_verified:
                CheckpointFiles(self._preset, resumed, self._journal).record_complete()
        if verdict.has_started_over and older:
            raise RuntimeError(f"the program has not resumed from {resumed.path}; the next attempt sets it aside")

    def _report(self, resumed: ObservedCheckpoint, lacking: tuple[str, ...] = (), doubt: str = "") -> None:
        try:
            from slurm_ft.train.recovery.candidate import DISK, Candidate
            from slurm_ft.train.recovery.resume import Recovery
        except (ImportError, SyntaxError):  # the program's Python is too old
            warn("unverified", f"the resume from {resumed.path} is unverified: {doubt}")
            return
        recovery = Recovery(None)
        recovery.resumed = Candidate(DISK, resumed.step, path=resumed.path)
        recovery.report(lacking, doubt)
        subject = "rehearsal: the resume" if self._is_rehearsal else "the resume"
        if not doubt:
            subject += f" from step {resumed.step}"
        if not lacking and not doubt:
            progress.send("note", text=f"{subject} is verified: the weights and the optimizer's state are as saved")
        elif self._is_rehearsal:
            progress.send("note", text=f"{subject} is {'partial' if lacking else 'unverified'}")

    def _refuse(self, cause: str) -> NoReturn:
        with contextlib.suppress(OSError, resume.CannotResume):  # it may have written before its first update
            resume.choose(self._preset, self._journal, self._training)
        if self._resumed and self._loaded and not self._loaded.startswith(self._resumed.path):
            cause += f". The last file that it has loaded is {self._loaded}"
        refusal.refuse(f"rehearsal: {cause}" if self._is_rehearsal else cause, HINT)
