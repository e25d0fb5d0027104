"""The default paths of `ReplicatedOptimizer.save`."""

from __future__ import annotations

import sys
from pathlib import Path

from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.util import kept_files, lookup
from slurm_ft.util.files import absolute


class CheckpointFolder:
    """The folder of `optimizer.steps`.

    Attributes:
        path: A directory or URL.
        loaded: The absolute path of the checkpoint that the optimizer has last loaded, from wherever, or "".
    """

    def __init__(self) -> None:
        self._run = RankInfo.from_environ().run
        self.path = f"{self._run or '.'}/checkpoints"
        self.loaded = ""
        self._has_claimed_final = False

    @property
    def has_loaded_one(self) -> bool:
        """Whether the loaded checkpoint is one of this folder's."""
        return self.loaded.startswith(f"{absolute(self.path)}/")

    def path_of(self, step: int) -> str:
        return absolute(f"{self.path}/step-{step}")

    @property
    def final(self) -> str:
        return absolute(f"{self.path}/final")

    def claim_final(self, has_trained: bool) -> None:
        """Precedes the write of the final model, in all ranks of the replica that writes it.

        Without a run folder, another training may have left its model there. That is moved aside.
        """
        is_same_model = self.loaded == self.final and not has_trained
        if self._run is None and not self._has_claimed_final and not is_same_model:
            collectives.replica().broadcast(lambda: _set_aside(Path(self.final)))
        self._has_claimed_final = True


def _set_aside(checkpoint: Path) -> None:
    if lookup.is_file(checkpoint / ".metadata"):
        print(f"slurm-ft: the earlier model is now in {kept_files.set_aside(checkpoint)}", file=sys.stderr)
