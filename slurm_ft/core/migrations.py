"""Reads the events and the pinned modules of earlier releases.

A default for a missing key stays where that key is read. Events are not rewritten, because users see their fields.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from slurm_ft.core.reasons import Reason

# Stored runs contain these exact sentences. Do not reword them.
_MESSAGES = {
    r"a stop was asked for": Reason.USER_STOP,
    r"the training was finished by its peers": Reason.PEERS_FINISHED,
    r"its peers finished the training \S+ s ago": Reason.PEERS_FINISHED,
}
_MOVED_MODULES = {
    "slurm_ft.train.adapters.trainer": "slurm_ft.train.single_replica.adapters.trainer",
    "slurm_ft.train.adapters.lightning": "slurm_ft.train.single_replica.adapters.lightning",
}


def reason_from_message(message: str) -> Reason:
    """Returns the reason of an event that has no `reason_code`."""
    return next((reason for pattern, reason in _MESSAGES.items() if re.fullmatch(pattern, message)), Reason.OTHER)


def checkpoint_format(data: Mapping[str, Any]) -> str:
    """Returns the `format` of a checkpoint's event. Earlier releases had only the flag `dcp`."""
    return "dcp" if data.get("dcp") else str(data.get("format", ""))


def with_present_names(steps: Sequence[str]) -> tuple[str, ...]:
    """Renames the modules that have moved since these steps were pinned in a run's `preload.json`."""
    return tuple(_MOVED_MODULES.get(step, step) for step in steps)
