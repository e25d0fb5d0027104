"""Asks the controller whether another replica could heal this one.

The Lighthouse cannot tell. A replica keeps its ID when it restarts, so a peer that has just lost its state looks like a
member of the last quorum.
"""

from __future__ import annotations

import os
import queue

from slurm_ft import env
from slurm_ft.train.runtime import progress

REPLY_TIMEOUT = 5.0


def may_exist() -> bool:
    """Returns False only if the controller knows all replicas, and none of them trains."""
    agent = progress.channel()
    uses_lighthouse_of_run = env.MAJORITY in os.environ
    if agent is None or not uses_lighthouse_of_run:
        return True
    replies = queue.SimpleQueue[bool]()
    progress.COMMANDS["donor"] = lambda reply: replies.put(reply["exists"])
    agent.send("donor")
    try:
        return replies.get(timeout=REPLY_TIMEOUT)
    except queue.Empty:
        return True
