"""Chooses the checkpoint that a training resumes from, and repairs what a kill has left. Runs in rank 0.

Afterwards nothing torn is newer than that checkpoint, so a program that looks for the latest one finds the same.
"""

from __future__ import annotations

import os

from slurm_ft.core.preset import Preset
from slurm_ft.train.patches.registry import warn
from slurm_ft.train.presets.files import CheckpointFiles, release
from slurm_ft.train.presets.journal import BEGUN, DISCARDED, Checkpoint, Journal


class NothingLeft(Exception):
    """The training has had complete checkpoints, and all of them are gone or damaged."""


def choose(preset: Preset, journal: Journal, training: str) -> Checkpoint | None:
    """Returns the newest complete checkpoint, or None if the training has never had one."""
    rejected: list[CheckpointFiles] = []
    chosen = None
    by_step = sorted(journal.of_training(training), key=lambda each: each.step)
    for checkpoint in reversed(by_step):
        if checkpoint.state == DISCARDED:
            continue
        files = CheckpointFiles(preset, checkpoint, journal)
        was_overwritten = any(later.checkpoint.path == checkpoint.path for later in rejected)
        if _make_usable(files, was_overwritten):
            chosen = files
            break
        rejected.append(files)
    lost = [files.checkpoint for files in rejected if files.checkpoint.is_complete]
    if lost and chosen is None:
        raise NothingLeft(f"its checkpoint {lost[0].path} has been changed or deleted, and no earlier one is left")
    if lost:
        warn(f"preset_lost:{lost[0].id}", f"the checkpoint {lost[0].path} has been changed or deleted")
    for files in rejected:
        _discard(files, journal, chosen)
    if chosen is None:
        return None
    chosen.restore_tracker()
    return chosen.checkpoint


def _make_usable(files: CheckpointFiles, was_overwritten: bool) -> bool:
    checkpoint = files.checkpoint
    if checkpoint.state == BEGUN:  # rank 0 may have died between the end of the write and its next step
        if was_overwritten or not files.proves_itself or files.what_is_missing():
            return False
        files.record_complete()
    if files.is_intact() and not was_overwritten:
        return not files.damage()  # a writer in the background may have added files that it did not finish
    if not files.can_restore():
        return files.is_intact() and not files.damage()
    moved = list(files.restore())
    aside = f"; what had replaced it is now {moved[0]}" if moved else ""
    warn(
        f"preset_restored:{checkpoint.id}",
        f"restored the checkpoint of step {checkpoint.step} to {checkpoint.path}{aside}",
    )
    return True


def _discard(files: CheckpointFiles, journal: Journal, chosen: CheckpointFiles | None) -> None:
    checkpoint = files.checkpoint
    is_chosen_path = chosen is not None and chosen.checkpoint.path == checkpoint.path
    moved = [] if is_chosen_path else list(files.discard())
    if moved:
        warn(f"preset_torn:{checkpoint.id}", f"{checkpoint.path} is not known to be complete; it is now {moved[0]}")
    if not checkpoint.is_complete and os.path.isdir(os.path.dirname(checkpoint.path)):
        files.restore_tracker()
    release(checkpoint, journal)
    checkpoint.state = DISCARDED
    journal.write(checkpoint)
