"""Lets the ranks of a replica act on a request at the same training step, without a collective.

One rank writes the request and a later step to the replica's store, and the others check the store once per step. This
suffices if each step contains a collective: a rank that starts step n + 2 has seen that rank start step n + 1.

Needs only the standard library.
"""

from __future__ import annotations

import json
from typing import Any, NamedTuple

STEPS_AHEAD = 2
"""Training steps between a proposal and the step at which all ranks act on it."""


class AgreedStep(NamedTuple):
    request: str
    step: int


def agree_on_step(store: Any, key: str, step: int, proposal: str = "") -> AgreedStep | None:
    """Returns the agreement under `key`, or None if there is none yet. Never waits for another rank.

    Exactly one rank passes the request as `proposal`. Raises RuntimeError if the store has been closed.
    """
    if proposal:
        agreed = AgreedStep(proposal, step + STEPS_AHEAD)
        store.set(key, json.dumps(agreed))
        return agreed
    if not has_key(store, key):
        return None
    return AgreedStep(*json.loads(store.get(key)))


def has_key(store: Any, key: str) -> bool:
    """Returns whether the store has `key`, without waiting for it."""
    if hasattr(store, "check"):
        return bool(store.check([key]))
    # Older releases of torch lack that. For a missing key, this returns the expected value and sets nothing.
    return bool(store.compare_set(key, "absent", "absent") != b"absent")
