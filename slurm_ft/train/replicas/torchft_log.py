"""Keeps torchft's routine messages out of a rank's log, whose last lines have to explain a failure.

Needs only the standard library.
"""

from __future__ import annotations

import logging

from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.patches.import_hooks import after_import

LOGGERS = ("torchft.manager", "torchft.local_sgd")
ROUTINE = (
    "should_commit=True",
    "Preparing fragment=",
    "Syncing fragment=",
    "resetting fr recording",
    "Unable to reset NCCL flight recorder",  # torch has no NCCL
)


def is_shown(record: logging.LogRecord) -> bool:
    """A program that logs at the level DEBUG gets all messages."""
    if logging.getLogger(record.name).isEnabledFor(logging.DEBUG):
        return True
    text = record.getMessage()
    return not any(routine in text for routine in ROUTINE)


def install() -> None:
    for name in LOGGERS:
        logging.getLogger(name).addFilter(is_shown)
    after_import("torchft.process_group", lambda module: torchft_patches.skip_sequence_numbers(module.dist))
