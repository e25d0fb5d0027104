"""Applies `checkpoint.load_step` and `checkpoint.exclude_from_loading` once, and not in each restart.

Restarts and requeues repeat the command line. So these options apply only to the checkpoints that are older than the
command line's first start.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import zlib
from pathlib import Path

from slurm_ft.errors import UsageError
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.saves import step_folders

logger = logging.getLogger(__name__)


class Rollback:
    """Records the first start of this command line, as the time of a marker file."""

    def __init__(self, trainer: TitanReplica) -> None:
        config = trainer.config.checkpointer
        self._trainer = trainer
        command = repr((sys.argv[1:], config.load_step, config.exclude_from_loading))
        self._marker = trainer.info.titan_folder / "commands" / f"{zlib.crc32(command.encode()):08x}"
        if config.load_step >= 0 or config.exclude_from_loading:
            self._marker.parent.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(FileExistsError):
                self._marker.touch(exist_ok=False)

    def predates_command(self, checkpoint: Path) -> bool:
        """Returns whether the checkpoint is older than this command line's first start."""
        try:
            return checkpoint.stat().st_mtime <= self._marker.stat().st_mtime
        except FileNotFoundError:
            return True

    def roll_back(self, step: int, dcp_folder: Path) -> Path | None:
        """Sets aside what earlier commands wrote after `step`, because resuming and retention would prefer it.

        Returns the checkpoint of `step`, unless that is 0 or retention has deleted it since. Raises UsageError if it
        has never existed.
        """
        checkpoints = step_folders(self._trainer.info.titan_folder / "saves") | step_folders(dcp_folder)
        if step not in checkpoints.values() and all(map(self.predates_command, checkpoints)):
            hint = f"there are checkpoints of the steps {sorted(set(checkpoints.values()))}"
            raise UsageError(f"checkpoint.load_step: there is no checkpoint of step {step}", hint)
        models = step_folders(Path(self._trainer.config.dump_folder, "final"))  # which `export` would prefer too
        for folder, its_step in (checkpoints | models).items():
            if its_step > step and self.predates_command(folder):
                self._set_aside(folder, step)
        if step > 0:
            for folder, its_step in checkpoints.items():
                if its_step == step:
                    return folder
        return None

    def _set_aside(self, folder: Path, step: int) -> None:
        aside = folder.parent / f"abandoned-{self._marker.name}"
        aside.mkdir(exist_ok=True)
        with contextlib.suppress(FileNotFoundError):  # another replica was first
            moved = folder.rename(aside / folder.name)
            logger.warning("rolling back to step %d: moved %s", step, moved)
