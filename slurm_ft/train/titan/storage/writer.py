"""Writes a checkpoint or the final model, in all ranks of a replica together. Its callers decide when."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

from torch.distributed.checkpoint import CheckpointException

from slurm_ft.train.recovery import stamp
from slurm_ft.train.recovery.drafts import Draft
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.recovery.pending_checkpoint import describe
from slurm_ft.train.recovery.stamp import Stamp
from slurm_ft.train.recovery.write_progress import watched, watched_folder
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.state.shards import State
from slurm_ft.train.titan import description, saves, verification
from slurm_ft.train.titan.dcp import Checkpointer, enabled_checkpointer, is_remote
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.util import private
from slurm_ft.util.files import write_atomic


class WriteError(OSError):
    """A rank has failed to write its part of a checkpoint. All ranks of the replica raise it."""


class CheckpointWriter:
    """Writes this rank's part. All ranks of a replica call each method together."""

    def __init__(self, trainer: TitanReplica, conditions: dict[str, str]) -> None:
        """`conditions` are the data and the settings with which this start trains (verification.py)."""
        self._trainer = trainer
        self._config = trainer.config.checkpointer
        self._info = trainer.info
        self._conditions = conditions
        self._description = self._describe() if self._info.rank == 0 else None
        self._writers = collectives.new_group(collectives.LONG_WAIT)  # for whichever thread is writing
        self._writers.barrier()  # groups must connect in the same order in all ranks

    def _describe(self) -> description.Description:
        last = last_save(self._info.run)
        resumed = last.path if last else ""
        if resumed:
            description.warn_of_other_torchtitan(resumed)
        return description.describe(self._trainer.config, self._trainer.tokenizer, resumed)

    def _stamp(self, own_format: bool) -> str:
        """Returns the JSON by which a resume verifies a checkpoint of the current state."""
        tensors = verification.tensors(self._trainer, with_shared=own_format)
        return Stamp.take(tensors, self._conditions, self._trainer.group, keeps_one_copy=not own_format).to_json()

    @property
    def has_dcp(self) -> bool:
        """Whether the config has torchtitan write its own checkpoints."""
        return bool(self._config.enable and not self._config.load_only)

    def own_folder(self) -> Path:
        return (self._info.titan_folder / "saves" / f"step-{self._trainer.step}").absolute()

    def start_own(self, state: State, final_began: float = 0.0, folder: Path | None = None) -> Callable[[], str]:
        """Prepares a checkpoint in slurm-ft's format. The returned function writes it, and returns its path.

        `final_began` is the time at which the final save has begun, if the checkpoint is a part of it.
        """
        info = self._info
        folder = folder or self.own_folder()
        state = state | saves.layout(self._trainer) | {stamp.KEY: self._stamp(own_format=True)}
        if self._description:
            state[description.KEY] = self._description.to_bytes()
        draft = self._new_draft(folder, final_began)

        def write() -> str:
            with self._publishing(draft, folder):
                self._together(lambda: saves.write(draft.path, info.rank, info.ranks, state))
            return str(folder)

        return write

    def _new_draft(self, folder: Path, final_began: float) -> Draft:
        return self._trainer.group.broadcast(lambda: Draft(folder.parent, self._trainer.step, final_began))

    @contextlib.contextmanager
    def _publishing(self, draft: Draft, folder: Path) -> Iterator[None]:
        """Creates the draft's directory, and publishes it as `folder` after the block, which must end `_together`."""
        is_first = self._info.rank == 0
        try:
            self._together(watched()(lambda: draft.path.mkdir(parents=True)), takes_part=is_first)
            yield
            self._together(lambda: draft.publish_as(folder), takes_part=is_first)
        finally:
            if is_first:
                draft.remove()  # it may be what fills the disk

    def _together(self, action: Callable[[], None], takes_part: bool = True) -> None:
        """Runs an action in the ranks that take part. Raises WriteError in all ranks if it fails in any."""
        error = ""
        try:
            if takes_part:
                action()
        except Exception as failure:
            error = describe(failure)
        first_error = self._writers.first_error(error)
        if first_error:
            raise WriteError(first_error)

    def start_dcp(self) -> Callable[[], str]:
        """Starts torchtitan's checkpoint. The returned function waits for it, and returns its path or raises."""
        checkpointer = self._trainer.engine.checkpointer
        step = self._trainer.step
        path = _absolute(checkpointer.path_of(step))
        stamp_text = self._stamp(own_format=False)
        error: BaseException | None = None
        try:
            checkpointer.save_stamped(step, stamp_text)
        except (OSError, CheckpointException) as failure:
            error = failure
        future = checkpointer.save_future
        checkpointer.save_future = None
        if future is None:  # at once, because a restart may find the checkpoint from now on
            self._protect(path)

        def result() -> str:
            if error is not None:
                raise error
            if future is not None:
                future.result()
                self._protect(path)
            self._add_description(path)
            return path

        return result

    def _protect(self, path: str) -> None:
        """Takes the write permission for a checkpoint from other users.

        torchtitan writes with the user's umask, and a resume refuses pickles that others could have written.
        """
        if self._info.rank == 0 and not is_remote(path):
            private.forbid_foreign_writes(Path(path))

    def _add_description(self, path: str) -> None:
        if self._description and not is_remote(path):
            write_atomic(Path(path, description.FILE), self._description.to_bytes(), 0o644, sync=True)

    def export(self, final_began: float) -> str:
        """Writes the final model, and returns its path."""
        trainer = self._trainer
        checkpointer = trainer.engine.checkpointer if self.has_dcp else enabled_checkpointer(trainer, folder="final")
        path = _absolute(checkpointer.path_of(trainer.step))
        if is_remote(path):
            self._write_model(checkpointer, path)
        else:
            draft = self._new_draft(Path(path), final_began)
            watching = watched_folder(draft.path) if self._info.rank == 0 else contextlib.nullcontext()
            with self._publishing(draft, Path(path)), watching:
                self._write_model(checkpointer, str(draft.path))
        return path

    def _write_model(self, checkpointer: Checkpointer, path: str) -> None:
        checkpointer.destination = path
        checkpointer.save_stamped(self._trainer.step, self._stamp(own_format=False), last_step=True)
        self._trainer.group.barrier()
        self._together(lambda: self._complete_model(path))

    def _complete_model(self, path: str) -> None:
        self._protect(path)
        if not self._config.last_save_in_hf:
            self._add_description(path)
        elif self._description:
            shutil.rmtree(Path(path, "sharded"), ignore_errors=True)  # the ranks' files, which torchtitan has merged
            self._description.write_assets(Path(path), self._config.export_dtype)


def _absolute(path: str) -> str:
    return path if is_remote(path) else os.path.abspath(path)
