"""Chooses the checkpoint that a training resumes from, and repairs what a kill has left. Runs in rank 0.

Afterwards nothing torn is newer than that checkpoint, so a program that looks for the latest one finds the same.

The repair puts back the files that were overwritten or deleted, moves anything newer to `.set-aside/` beside the
checkpoint, and rewrites the tracker. The run stops if all complete checkpoints have been changed or deleted, or if two
have been written (three with a tracker) and none has become complete.

A checkpoint is *unproven* if it shows no damage, but nothing proves that its write has ended. A program that finds its
own checkpoints may have named it in a pointer such as `latest`, and cannot start without it. Another takes the newest
directory, and cannot start with a torn one. Only a start tells the two apart. So the checkpoint stays until a start
from it has failed, and comes back if the start without it fails too.

That applies only without `tracker` and `files`, and only if the resume arguments select no checkpoint. The checkpoint
is set aside at once if it has fewer files of state than the previous checkpoint, or if the program has passed it over.
A failed start counts against it only if it is the first checkpoint, or is smaller than the previous checkpoint.
"""

from __future__ import annotations

import os
from pathlib import Path

from slurm_ft.core.preset import PLACEHOLDER, Preset
from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.file_formats import has_valid_checksums
from slurm_ft.train.runtime.monitors.own_saves import is_checkpoint_name
from slurm_ft.train.single_replica.presets.files import NO_STATE_SUFFIXES, CheckpointFiles, release
from slurm_ft.train.single_replica.presets.journal import (
    BEGUN,
    DISCARDED,
    FINISHED,
    MAX_OPEN_WRITES,
    Journal,
    ObservedCheckpoint,
    ProcessStart,
)
from slurm_ft.train.world.identity import Identity, Known, recognize
from slurm_ft.util.debug_log import debug

ALIKE = "the command runs several trainings with the same arguments, and a restart cannot tell which one it has reached"
ALIKE_HINT = "give each training an argument of its own, such as its output directory"


class CannotResume(Exception):
    """The training has written checkpoints, but none can be chosen. The arguments are the cause and a hint."""


def find_training(journal: Journal, this: ProcessStart, identity: str) -> str:
    """Returns the training that a process continues or begins. Its command is its name (world/identity.py).

    If no checkpoint has been written under that command, the process's `identity` decides.
    """
    same = [each for each in journal.starts.values() if (each.program, each.command) == (this.program, this.command)]
    known = [
        Known(
            training,
            Identity(start.command, dates=start.exact_command),
            is_over=start.outcome == FINISHED,
            is_claimed=start.outcome == FINISHED and start.attempt == this.attempt,  # a wrapper may try again
        )
        for training, start in {start.training: start for start in same}.items()
    ]
    if not any(journal.of_training(each.key) for each in known):
        debug("identity: that of the process, because this command has written no checkpoint")
        return min((each.key for each in known if not each.is_claimed), default=identity or this.id)
    match = recognize(Identity(this.command, dates=this.exact_command), known)
    debug(f"identity: {match.key or 'a new training'}, with {len(known)} known ({match.rule})")
    if any(each.key in match.in_doubt and not each.is_over and journal.of_training(each.key) for each in known):
        raise CannotResume(ALIKE, f"{ALIKE_HINT}, and use a new --run-dir")
    if any(each.is_claimed and each.identity.dates == this.exact_command for each in known):
        warn("preset_alike", f"{ALIKE}: {ALIKE_HINT}")
    return match.key or this.id


def choose(preset: Preset, journal: Journal, training: str) -> ObservedCheckpoint | None:
    """Returns the newest checkpoint that is complete, or unproven and may stay. None if there has never been one."""
    _put_back(journal, training)
    undamaged: list[CheckpointFiles] = []
    rejected: list[CheckpointFiles] = []
    chosen = None
    for checkpoint in reversed(_by_age(journal.of_training(training))):
        if checkpoint.state == DISCARDED:
            continue
        files = CheckpointFiles(preset, checkpoint, journal)
        was_overwritten = any(later.checkpoint.path == checkpoint.path for later in rejected)
        if _make_usable(files, was_overwritten):
            debug(f"candidate: {checkpoint.path}: chosen, because step {checkpoint.step} is the newest intact one")
            chosen = files
            break
        if not was_overwritten and _looks_intact(preset, files, journal):
            if _may_stay(files, journal):
                debug(f"candidate: {checkpoint.path}: chosen, because it shows no damage and the program may need it")
                journal.write_files(checkpoint, files.stamps())
                chosen = files
                break
            undamaged.append(files)
        debug(f"dropped {checkpoint.path}: it is {'changed or damaged' if checkpoint.is_complete else 'incomplete'}")
        rejected.append(files)
    lost = [files.checkpoint for files in rejected if files.checkpoint.is_complete]
    if lost and chosen is None:
        cause = f"its checkpoint {lost[0].path} has been changed or deleted, and no earlier one is left"
        raise CannotResume(cause, "restore it with its modification times, or use a new --run-dir")
    if chosen is None:
        _require_few_incomplete(preset, rejected)
    if lost:
        warn(f"preset_lost:{lost[0].id}", f"the checkpoint {lost[0].path} has been changed or deleted")
    for files in rejected:
        _discard(files, journal, chosen, may_return=files in undamaged)
    if chosen is None:
        return None
    chosen.restore_tracker()
    return chosen.checkpoint


def _by_age(checkpoints: list[ObservedCheckpoint]) -> list[ObservedCheckpoint]:
    """Sorts the oldest first. Within one step, `out/last.pt` counts as newer than `out/ema/last.pt`."""
    folders = {(each.step, Path(each.path).parent) for each in checkpoints if each.is_complete}

    def is_main(checkpoint: ObservedCheckpoint) -> bool:
        return not any((checkpoint.step, above) in folders for above in Path(checkpoint.path).parent.parents)

    return sorted(checkpoints, key=lambda each: (each.step, is_main(each)))


def _require_few_incomplete(preset: Preset, rejected: list[CheckpointFiles]) -> None:
    """A kill tears only the open writes. If there are more, the preset is wrong, and they may hold days of training."""
    written = [files for files in rejected if any(map(is_checkpoint_name, files.on_disk()))]
    may_be_open = MAX_OPEN_WRITES if preset.tracker else 1  # such a program may write in another process
    if len(written) > may_be_open:
        why = written[-1].what_is_missing() or "nothing shows that a write has ended"
        cause = f"none of its {len(written)} checkpoints has become complete: {why}"
        raise CannotResume(cause, "they are intact. Correct the preset, and submit again with --run-dir")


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


def _discard(files: CheckpointFiles, journal: Journal, chosen: CheckpointFiles | None, may_return: bool) -> None:
    checkpoint = files.checkpoint
    is_chosen_path = chosen is not None and chosen.checkpoint.path == checkpoint.path
    moved = [] if is_chosen_path else list(files.discard(needed=chosen.on_disk() if chosen else ()))
    if moved:
        checkpoint.moved_to = moved[0] if may_return else ""
        warn(f"preset_torn:{checkpoint.id}", f"{checkpoint.path} is not known to be complete; it is now {moved[0]}")
    if not checkpoint.is_complete and os.path.isdir(os.path.dirname(checkpoint.path)):
        files.restore_tracker()
    release(checkpoint, journal)
    checkpoint.state = DISCARDED
    journal.write(checkpoint)


def _looks_intact(preset: Preset, files: CheckpointFiles, journal: Journal) -> bool:
    """Returns whether this is an unproven checkpoint, of a program that may have a pointer which the preset omits."""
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


def _may_stay(files: CheckpointFiles, journal: Journal) -> bool:
    """Follows `_looks_intact`. A start can fail for any reason, so it counts only if the checkpoint may be partial."""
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


def _put_back(journal: Journal, training: str) -> None:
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
