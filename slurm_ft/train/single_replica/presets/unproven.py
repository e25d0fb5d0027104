"""Decides whether a checkpoint stays in place if it shows no damage, but nothing proves that its write has ended.

A program that finds its own checkpoints may have named it in a pointer such as `latest`, and cannot start without it.
Another takes the newest directory, and cannot start with a torn one. Only a start tells the two apart. So the
checkpoint stays until a start from it has failed, and comes back if the start without it fails too.

This applies only without `tracker` and `files`, and only if the resume arguments select no checkpoint. The checkpoint
is set aside at once if it has fewer files of state than the previous checkpoint, or if the program has passed it over.
A failed start counts against it only if it is the first checkpoint, or is smaller than the previous checkpoint.
"""

from __future__ import annotations

import os

from slurm_ft.core.preset import PLACEHOLDER, Preset
from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.file_formats import has_valid_checksums
from slurm_ft.train.single_replica.presets.files import NO_STATE_SUFFIXES, CheckpointFiles
from slurm_ft.train.single_replica.presets.journal import BEGUN, Journal, ObservedCheckpoint, ProcessStart


def looks_intact(preset: Preset, files: CheckpointFiles, journal: Journal) -> bool:
    """Returns whether this is such a checkpoint, of a program that may have a pointer which the preset omits."""
    checkpoint = files.checkpoint
    is_told_which = bool(set(PLACEHOLDER.findall(preset.resume_args)) - {"directory", "args"})
    has_several_names = bool(checkpoint.values) or any("*" in pattern for pattern in preset.checkpoints)
    may_have_pointer = has_several_names and not (is_told_which or preset.tracker or preset.files)
    if checkpoint.state != BEGUN or not may_have_pointer or files.what_is_missing():
        return False
    stamps = files.stamps()
    state = files.state_files(stamps)
    replaced = [journal.files(each) for each in _complete(checkpoint, journal) if each.path == checkpoint.path]
    has_older_files = any(old.get(path) == stamps[path] for old in replaced for path in state)
    return not has_older_files and all(map(has_valid_checksums, files.archives(state)))


def may_stay(files: CheckpointFiles, journal: Journal) -> bool:
    """Follows `looks_intact`. A start can fail for any reason, so that counts only if the checkpoint may be partial."""
    checkpoint = files.checkpoint
    own = files.stamps()
    earlier = _complete(checkpoint, journal)
    previous = journal.files(earlier[-1]) if earlier else {}
    if checkpoint.was_ignored:
        return False
    failed = _failed_start(journal, checkpoint.training)
    if failed and failed.resumes == checkpoint.id:
        return bool(previous) and len(own) >= len(previous) and sum(_sizes(own)) >= sum(_sizes(previous))
    lacks_files = len(_sizes(own)) < len(_sizes(previous))  # the program might go on without its optimizer's state
    has_come_back = bool(checkpoint.moved_to)
    return has_come_back or not lacks_files


def put_back(journal: Journal, training: str) -> None:
    """Undoes the move of the newest checkpoint, if the program has failed to start without it."""
    for checkpoint in journal.of_training(training)[-1:]:
        can_return = os.path.exists(checkpoint.moved_to) and not os.path.lexists(checkpoint.path)
        if can_return and _failed_start(journal, training):
            checkpoint.state = BEGUN
            checkpoint.was_ignored = False
            journal.write(checkpoint)
            os.rename(checkpoint.moved_to, checkpoint.path)
            warn(f"preset_back:{checkpoint.id}", f"{checkpoint.path} is back, because a start without it has failed")


def _failed_start(journal: Journal, training: str) -> ProcessStart | None:
    """Returns the training's latest process, if that has neither trained nor succeeded."""
    latest = [each for each in journal.starts.values() if each.training == training][-1:]
    return next((each for each in latest if not (each.has_trained or each.outcome)), None)


def _complete(checkpoint: ObservedCheckpoint, journal: Journal) -> list[ObservedCheckpoint]:
    return [each for each in journal.of_training(checkpoint.training) if each.is_complete]


def _sizes(stamps: dict[str, list[int]]) -> list[int]:
    return [size for path, (size, _) in stamps.items() if not path.endswith(NO_STATE_SUFFIXES)]
