"""Gets this rank a keeper in a run that was started without `--keeper`."""

from __future__ import annotations

import os
import queue

from slurm_ft import env
from slurm_ft.train.runtime import progress

START_TIMEOUT = 120.0
"""Seconds that the agent waits for its node's keeper to start."""


def request_keeper() -> str:
    """Has the run start its keepers if necessary, and waits for the one on this node.

    Returns:
        The path of its socket. Empty outside a run, with `--keeper off`, or if the keeper does not start.
    """
    path = os.environ.get(env.KEEPER, "")
    agent = progress.channel()
    if path or agent is None:
        return path
    replies: queue.SimpleQueue[str] = queue.SimpleQueue()
    progress.COMMANDS["keeper"] = lambda command: replies.put(str(command["path"]))
    agent.send("keeper")
    agent.flush()
    try:
        return replies.get(timeout=1.25 * START_TIMEOUT)
    except queue.Empty:  # the agent has died or hangs
        return ""
