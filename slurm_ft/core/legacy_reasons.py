"""Maps the messages of earlier releases, which stored no reason codes, to codes."""

from __future__ import annotations

import re

from slurm_ft.core.reasons import Reason

# Stored runs contain these exact sentences. Do not reword them.
_MESSAGES = {
    r"a stop was asked for": Reason.USER_STOP,
    r"the training was finished by its peers": Reason.PEERS_FINISHED,
    r"its peers finished the training \S+ s ago": Reason.PEERS_FINISHED,
}


def reason_from_message(message: str) -> Reason:
    return next((reason for pattern, reason in _MESSAGES.items() if re.fullmatch(pattern, message)), Reason.OTHER)
