"""Asks the controller whether another replica could give this one its state.

The Lighthouse cannot tell. A replica keeps its ID when it restarts, so a peer that has just lost its state looks like a
member of the last quorum. It also knows nothing of a replica that is still starting.
"""

from __future__ import annotations

import os
import queue
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from slurm_ft import env
from slurm_ft.train.runtime import progress

if TYPE_CHECKING:
    from slurm_ft.wire.protocol import Replica0

REPLY_TIMEOUT = 5.0


def may_exist() -> bool:
    """Returns False only if the controller knows all replicas, and none of them trains."""
    reply = _ask()
    return reply is None or bool(reply["exists"])


def replica_0() -> Replica0 | None:
    """Returns whether a new training still lacks replica 0, or None if it does not or that is unknown."""
    reply = _ask()
    return None if reply is None else reply.get("replica_0")


def _ask() -> Mapping[str, Any] | None:
    """Returns the agent's `RankDonor`, or None if there is no reply or the Lighthouse is not the run's own."""
    uses_lighthouse_of_run = env.MAJORITY in os.environ
    if not progress.has_controller() or not uses_lighthouse_of_run:
        return None
    replies: queue.SimpleQueue[Mapping[str, Any]] = queue.SimpleQueue()
    progress.COMMANDS["donor"] = replies.put
    progress.send("donor")
    try:
        return replies.get(timeout=REPLY_TIMEOUT)
    except queue.Empty:
        return None
