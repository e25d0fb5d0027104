"""Saves the states of two replicas whose weights have diverged, before the run fails (core/divergence.py).

The script's own code takes no part. It would choose one writer, and might overwrite or delete the last sound
checkpoint. So the states go into a directory in which no program looks for its checkpoints.
"""

from __future__ import annotations

import traceback
from pathlib import Path

from slurm_ft.core.request_ids import diverged_writers
from slurm_ft.train.recovery.pending_checkpoint import PendingCheckpoint, describe
from slurm_ft.train.runtime import managers, progress
from slurm_ft.train.runtime.rank_info import RankInfo


def folder_for(request: str, step: int) -> Path | None:
    """Returns where this replica saves its state of a training step, or None if the request names other replicas."""
    info = RankInfo.from_environ()
    if info.run is None or info.replica not in diverged_writers(request):
        return None
    return info.run.absolute() / "diverged" / f"replica-{info.replica}" / f"step-{step}"


def answer(pending: PendingCheckpoint) -> None:
    """Writes this rank's part if the request names its replica, and reports the result."""
    folder = folder_for(pending.id, pending.step)
    if folder is None:
        pending.finish(wrote=False)
        return
    pending.announce(str(folder))
    progress.report_phase("checkpoint")
    error = ""
    try:
        managers.write_own_state(str(folder))
    except (KeyboardInterrupt, SystemExit):
        raise
    except BaseException as failure:  # torch's CheckpointException is no Exception
        traceback.print_exc()
        error = describe(failure)
    progress.report_phase("train")
    pending.finish(folder, wrote=not error, error=error)
