"""Decides once whether an attempt has resumed from the earlier checkpoints, or has started over.

After a resume, the links that preserve those files are dropped. Otherwise the files are kept, and the user is told.
Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from slurm_ft.run_folder import preserved
from slurm_ft.run_folder.preserved import STARTED_OVER, PreservedFile
from slurm_ft.train.runtime import attachment, refusal, restoring
from slurm_ft.train.runtime.guards import earlier_files
from slurm_ft.train.runtime.guards.earlier_files import GuardedAttempt
from slurm_ft.train.runtime.monitors.own_saves import OTHER_SUFFIXES


class ResumeDecision:
    """Collects the signs of a resume, and acts on them. Its methods may raise OSError.

    Attributes:
        earlier_steps: The optimizer steps of the attempts that this one continues.
    """

    def __init__(
        self, attempt: GuardedAttempt, report: Callable[[str, str], None], on_resume: Callable[[Any], None]
    ) -> None:
        self._attempt = attempt
        self._earlier = attempt.earlier
        self._report = report
        self._on_resume = on_resume
        self._series = attempt.earlier.open_series  # the one to decide about; None afterward
        self._opened: PreservedFile | None = None  # the earlier checkpoint that was opened last
        self._has_resumed = False  # the program has loaded an earlier checkpoint
        self._may_have_resumed = False  # it has read an earlier file, which may be its state or a configuration
        self.earlier_steps = 0

    @property
    def is_open(self) -> bool:
        """Whether there are earlier checkpoints, and no decision about them yet."""
        return self._series is not None

    # Collecting the signs

    def counts_read_as_load(self, path: str) -> bool:
        """Returns whether merely opening this file for reading is to be treated as a load."""
        may_be_plain_load = self._attempt.counts_any_file and not self._has_resumed
        return may_be_plain_load or os.path.splitext(path)[1] in OTHER_SUFFIXES

    def on_open(self, path: str) -> None:
        """Notes that the program opens a checkpoint, which it may load from a buffer next."""
        link = self._source_of(path)
        if link is not None:
            self._opened = link

    def on_load(self, file: Any, path: str | None) -> None:
        """Checks whether a load is a resume. One without a path is attributed to the checkpoint opened last."""
        series = self._series
        if series is None:
            return
        link = self._opened if path is None else self._source_of(path)
        if link is None:
            return
        if self._attempt.must_resume_from_any_file and not self._earlier.is_likely_state(link):
            self._may_have_resumed = True
        elif link in self._earlier.resume_points or self._attempt.counts_any_file:
            self._has_resumed = True
            self._on_resume(file)
            self.earlier_steps = max(self.earlier_steps, earlier_files.steps_before(link))
            if not attachment.wrapped:  # a wrapper's helper may only inspect the checkpoint
                series.drop_links()

    def _source_of(self, path: str) -> PreservedFile | None:
        """Returns the earlier checkpoint that `path` is, or of which the user has put a copy there."""
        status = os.stat(path)
        link = self._earlier.find(status)
        if link is not None:
            may_be_checkpoint = link.steps is not None or self._attempt.counts_any_file
            if may_be_checkpoint:
                return link
        return self._earlier.find_copy(path, status.st_size)

    # The occasions to decide. Each may end a run that must resume.

    def on_early_step(self, is_last: bool) -> None:
        """Handles one of the first optimizer steps. A load after the last of them is too late."""
        self._decide(is_final=is_last)

    def on_save(self) -> None:
        """Handles a call that saves. A program without an optimizer shows no other sign of training."""
        if not self._earlier.steps:
            self._decide(is_final=True)

    def on_new_checkpoint(self) -> None:
        """Handles a checkpoint that is about to be recorded with `earlier_steps`, which the decision settles."""
        if self._attempt.steps or self._may_have_resumed:
            self._decide(is_final=True)

    def before_destroy(self, link: PreservedFile, is_atomic: bool) -> None:
        """Handles an earlier file that is about to be lost. A function that must resume has to load its state first."""
        if not self._attempt.must_resume_from_any_file or link not in self._earlier.resume_points:
            return
        if is_atomic:  # a program takes that care with its state
            self._earlier.add_known_checkpoint(link)
        if self._earlier.is_likely_state(link):
            self._decide(is_final=True)

    # Deciding

    def _decide(self, is_final: bool) -> None:
        """Drops the links if some rank has resumed. Otherwise, if `is_final`, the attempt has started over."""
        series = self._series
        if series is None:
            return
        is_restored = restoring.restores_state() or restoring.has_resumed()
        if self._has_resumed or is_restored or not series.has_links:
            self._series = None
            if not self.earlier_steps:
                self.earlier_steps = self._earlier.steps
            series.drop_links()
        elif is_final:
            self._refuse_if_checkpoint_ignored()
            self._series = None
            self._abandon(series)

    def _refuse_if_checkpoint_ignored(self) -> None:
        """Ends the run if it must resume, and surely has not loaded a checkpoint that exists."""
        if not self._attempt.must_resume or self._may_have_resumed:
            return
        if self._earlier.known_checkpoints:
            latest = self._earlier.latest_checkpoint().path
            cause = f"the retry has no result of `checkpoint()` to run, and was not seen to load {latest}"
            refusal.refuse(cause, earlier_files.SUBMITIT_REMEDY)

    def _abandon(self, series: preserved.Series) -> None:
        """Keeps the files of a series that this attempt does not continue, and tells the user where they are."""
        if not series.abandon() or not series.links():  # another rank may just have resumed
            return
        preserved.delete_superseded(self._attempt.run, self._attempt.replica)
        may_have_had_no_checkpoint = self._attempt.is_checkpointable and not self._earlier.known_checkpoints
        if self._may_have_resumed or may_have_had_no_checkpoint:
            warning = earlier_files.describe_rewritten_files(series)
        else:
            warning = earlier_files.describe_start_over(self._attempt.all_series())
        self._report(f"{STARTED_OVER}{self._attempt.replica}", warning)
