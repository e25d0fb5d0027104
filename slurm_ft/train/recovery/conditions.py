"""Compares the data and the settings of a resumed training with those under which its state was saved.

The conditions are the data's length, the indexes of a split, a sample of the rows, the batch size, the length of the
training, and the main hyperparameters. Streams are not compared here: state/data_position.py only warns if the last
batch differs. A restart with `--no-pin-files` is treated like a resubmission.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from slurm_ft.train.notices import warn
from slurm_ft.train.runtime import refusal

Conditions = Mapping[str, str]
"""What identifies the data and the settings, by a name for messages. A value that starts with `#` is a digest."""
NAMED_CHANGES = 3
OPTIMIZER_SETTINGS = ("lr", "learning_rate", "betas", "eps", "momentum", "weight_decay")


def require_no(found: Sequence[str], state: str, is_automatic: bool) -> None:
    """Stops an automatic restart that has changes. Whoever resubmits a run means them, and gets a warning."""
    if not found:
        return
    text = "; ".join(found[:NAMED_CHANGES])
    if is_automatic:
        refusal.refuse(
            f"the restarted program differs from the one that wrote {state}: {text}",
            "undo that, or resubmit the run to accept it: the checkpoints on disk are unchanged",
        )
    if any(change.partition(" ")[0] in OPTIMIZER_SETTINGS for change in found):
        text += "; but the restored optimizer keeps its earlier values, unless the script sets them after the resume"
    warn("changed_conditions", f"resuming from {state} with changes: {text}")
