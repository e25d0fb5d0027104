"""Lets a training script write checkpoints on request: periodically, or before a time limit, preemption or stop.

    on_save(lambda step: write_checkpoint(step))

Alternatively, poll in the training loop: `if save_requested(): saved(step, path=write_checkpoint(step))`.
"""

from __future__ import annotations

import os

from slurm_ft.core import save_interval
from slurm_ft.errors import UsageError
from slurm_ft.train.recovery.saver import Callback, Saver, local_saver
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.monitors import protection


def on_save(save: Callback, *, every: str | int = "", keep: int = 0) -> None:
    """Registers a function that writes a checkpoint whenever slurm-ft requests one.

    The function runs inside `report(step)`, in the calling thread, so report each training step after it has finished.
    If it raises, the checkpoint is reported as failed and training continues.

    Args:
        save: Called with the training step. It may return the path that it wrote.
        every: The default for `--save-every`: a number of training steps, or a duration such as "30m".
        keep: The default for `--keep-saves`. 0 keeps all checkpoints.

    Raises:
        UsageError: `every` or `keep` is invalid.
    """
    check_save_options(every, keep)
    saver = local_saver()
    if saver is not None:
        saver.hand_to_script()
        _register(saver, save, str(every), keep)


def on_save_by_default(save: Callback, every: str, keep: int) -> None:
    """Like `on_save`, but the script's own `on_save` or `save_requested` takes precedence, earlier or later."""
    saver = local_saver()
    if saver is not None and not saver.used_by_script:
        _register(saver, save, every, keep)


def _register(saver: Saver, save: Callback, every: str, keep: int) -> None:
    protection.update(resumes=True)
    saver.register(every, keep)
    saver.runner.callback = save
    progress.step_reported.subscribe(saver.runner.at_step)


def check_save_options(every: str | int, keep: int) -> None:
    if save_interval.parse_interval(str(every)) is None:
        raise UsageError(f"on_save: every is {every!r}", save_interval.HINT)
    if not isinstance(keep, int) or keep < 0:
        raise UsageError(f"on_save: keep is {keep!r}", "give a number of checkpoints, or 0 to keep all")


def save_requested() -> bool:
    """Checks for a checkpoint request. Call it once per training step, in every rank.

    Returns:
        Whether this rank should write a checkpoint now and then call `saved`. False outside a slurm-ft rank.
    """
    saver = local_saver()
    if saver is None:
        return False
    if not saver.used_by_script:
        protection.update(resumes=True)
    saver.hand_to_script()
    saver.register()
    return saver.due()


def saved(
    step: int, path: str | os.PathLike[str] = "", wrote: bool = True, error: str = "", *, final: bool = False
) -> None:
    """Flushes the files at `path` to disk, and reports this rank's part of a checkpoint.

    Call it in every rank of the replica, after `save_requested` or for a checkpoint that the program decided to write.

    Args:
        step: The training step of the checkpoint.
        path: Its location, which `last_save` returns after a restart.
        wrote: False if another rank or replica writes the checkpoint.
        error: Why the checkpoint could not be written, if it failed.
        final: Whether the checkpoint is the final result of the training.
    """
    if saver := local_saver():
        if not final and not saver.answering:
            protection.update(resumes=True, own_checkpoints=True)
        saver.answer(step, os.fspath(path), wrote, error, final)
