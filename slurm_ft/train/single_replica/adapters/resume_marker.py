"""Shows a Trainer script that there is something to resume. Needs only the standard library.

Many scripts refuse an output directory that has files but no `checkpoint-N`. Before their first checkpoint, a restart
finds just that, because its state is in the run folder or in memory. So it gets a placeholder, until `train` begins.

Other scripts load from the checkpoint that they find, and fail on a placeholder. Attempts that do not reach `train`
therefore alternate. Each rank can tell which turn it is without asking another.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import re
from pathlib import Path

from slurm_ft.train.single_replica import journal
from slurm_ft.util import lookup

MARKER = "slurm-ft.txt"
TEXT = "This is not a checkpoint. slurm-ft has the state of this training, and restores it when train() begins.\n"
ROLE = "output_dir"


def place() -> None:
    """Runs in each rank before the script can look for checkpoints."""
    _, attempt = journal.current_attempt()
    for training in journal.trainings():
        directory = training.entry.outputs.get(ROLE)
        if not directory or training.is_claimed or training.entry.abandoned:
            continue
        _, last_attempt = training.entry.attempt or ("", 0)
        attempts_since = attempt - last_attempt  # the numbers continue across jobs
        with contextlib.suppress(OSError):
            if attempts_since % 2:
                _create(Path(directory), training)
            else:
                remove(directory)


def _create(directory: Path, training: journal.JournaledTraining) -> None:
    if not os.listdir(directory) or any(lookup.glob(directory, "checkpoint-[0-9]*")):
        return
    steps = [int(re.split("[.-]", folder.name)[1]) for folder in lookup.glob(training.folder, "step-*")]
    folder = directory / f"checkpoint-{max(steps, default=0)}"
    folder.mkdir(exist_ok=True)
    (folder / MARKER).write_text(TEXT)
    atexit.register(remove, str(directory))  # the script may skip this training


def remove(directory: str) -> list[Path]:
    """Removes the placeholders in an output directory, and returns their paths."""
    markers = list(lookup.glob(Path(directory), f"checkpoint-*/{MARKER}"))
    for marker in markers:
        with contextlib.suppress(OSError):
            marker.unlink()
            marker.parent.rmdir()
    return [marker.parent for marker in markers]
