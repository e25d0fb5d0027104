"""The default paths of `ReplicatedOptimizer.save`. An earlier model there must not pass for the training's result."""

from __future__ import annotations

import sys
from pathlib import Path

from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.submission import read_submission
from slurm_ft.train.recovery.last_save import LastSave
from slurm_ft.train.runtime import refusal
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.world import results
from slurm_ft.util import kept_files, lookup
from slurm_ft.util.files import absolute
from slurm_ft.util.storage import retry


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


def refuse_changed_run(run: Path, last: LastSave) -> None:
    """Ends a run that has nothing to train after `last`, if that is the result of another command or other files.

    A run that has failed after its training is not refused, because the edit may be to what has failed.
    """
    submission = retry(read_submission, RunPaths(run))
    success = submission.success
    if success is None or submission.force_resume or last.t > success.t:
        return
    changes = [f"{path} has changed" for path in results.changed_files(success.files or {})]
    if success.command not in ("", submission.command):
        changes.insert(0, "its command or its environment has changed")
    if changes:
        refusal.refuse(
            f"it has finished in an earlier job, and would return that result although {changes[0]}",
            "use a new --run-dir to train it again, or add --force-resume to keep the result",
        )


def refuse_loaded_model(step: int, total: int) -> None:
    refusal.refuse(
        f"the script has loaded a model of step {step}, so optimizer.steps({total}) would train nothing",
        f"pass a total of {step + total} to train on, or load only the weights, with model.load_state_dict(), to begin "
        "at step 0",
    )
