"""Keeps an earlier model from passing for the result of `optimizer.steps`."""

from __future__ import annotations

from pathlib import Path

from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.submission import read_submission
from slurm_ft.train.recovery.last_save import LastSave
from slurm_ft.train.runtime import refusal
from slurm_ft.train.world import results
from slurm_ft.util.storage import retry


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
