"""Completes a rollback of `titan`, whose folders may have checkpoints that the controller does not know of.

torchtitan's own options `checkpoint.load_step` and `checkpoint.exclude_from_loading` take effect once in the same way.
Restarts and requeues repeat the command line, so they apply only to what is older than its first start.
"""

from __future__ import annotations

import logging
import sys
import zlib
from functools import partial
from pathlib import Path

from slurm_ft.errors import UsageError
from slurm_ft.train.recovery.rollbacks import abandon_once
from slurm_ft.train.runtime.refusal import refuse
from slurm_ft.train.titan.dcp import is_remote
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.saves import step_folders

logger = logging.getLogger(__name__)


class TitanRollback:
    """`dcp_folder` has torchtitan's own checkpoints. Only rank 0 of a replica calls the methods."""

    def __init__(self, trainer: TitanReplica, dcp_folder: str) -> None:
        self._trainer = trainer
        self._config = trainer.config.checkpointer
        self._dcp_folder = dcp_folder
        command = repr((sys.argv[1:], self._config.load_step, self._config.exclude_from_loading))
        self._command_marker = trainer.info.titan_folder / "commands" / f"{zlib.crc32(command.encode()):08x}"

    def apply(self) -> None:
        """Moves the abandoned checkpoints aside, because resuming and `export` would prefer them."""
        moved = []
        for number, rollback in enumerate(self._trainer.rollbacks.all, 1):
            marker = self._trainer.info.titan_folder / "rollbacks" / str(number)
            moved += abandon_once(marker, partial(self._abandoned_from, rollback.void_from))
        if self._config.load_step >= 0 or self._config.exclude_from_loading:
            moved += abandon_once(self._command_marker, self._after_load_step)
        for folder in moved:
            logger.warning("rolling back: moved %s aside", folder)

    def predates_command(self, checkpoint: Path) -> bool:
        """Returns whether the checkpoint is older than this command line's first start."""
        try:
            return checkpoint.stat().st_mtime <= self._command_marker.stat().st_mtime
        except FileNotFoundError:
            return True

    def folder_of(self, step: int) -> Path | None:
        return next((folder for folder, its_step in self._checkpoints().items() if its_step == step), None)

    def _checkpoints(self) -> dict[Path, int]:
        own = step_folders(self._trainer.info.titan_folder / "saves")
        return own if is_remote(self._dcp_folder) else own | step_folders(Path(self._dcp_folder))

    def _abandoned_from(self, step: int) -> list[Path]:
        has_remote_checkpoints = self._config.enable and is_remote(self._dcp_folder)
        if has_remote_checkpoints and self._trainer.engine.checkpointer.newest_step() >= step:
            refuse(
                f"the rollback cannot move the later checkpoints in {self._dcp_folder} aside",
                f"move those from step {step} on away, and submit the run again",
            )
        models = step_folders(Path(self._trainer.config.dump_folder, "final"))
        return [folder for folder, its_step in (self._checkpoints() | models).items() if its_step >= step]

    def _after_load_step(self) -> list[Path]:
        step = self._config.load_step
        if step < 0 or is_remote(self._dcp_folder):
            return []
        steps = set(self._checkpoints().values())
        if step not in steps:
            hint = f"there are checkpoints of the steps {sorted(steps)}"
            raise UsageError(f"checkpoint.load_step: there is no checkpoint of step {step}", hint)
        return self._abandoned_from(step + 1)
