"""Pauses a rank at a step boundary for a planned move, so that it makes no update that the move would lose.

A paused rank waits until it is stopped, or until the controller calls the move off.

Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from typing import Any

from slurm_ft.train.runtime import progress

# The values of core.move_state.Method, which needs a newer Python than ranks do.
PEERS = "peers"
CHECKPOINT = "checkpoint"
SNAPSHOT = "snapshot"
POLL_INTERVAL = 0.05

_command: Mapping[str, Any] = {"id": "", "method": "", "number": 0}
_lock = threading.Lock()


def receive(command: Mapping[str, Any]) -> None:
    global _command
    with _lock:  # each command arrives in its own thread
        if command["number"] > _command["number"]:
            _command = command


progress.COMMANDS["pause"] = receive


def announce(method: str) -> None:
    """Notifies the agent that this rank can pause for a move by `method`."""
    progress.send("can_pause", method=method)


def requested(method: str) -> str:
    """Returns the ID of the move that is waiting for a pause by `method`, or ""."""
    command = _command
    return str(command["id"]) if command["method"] == method else ""


def hold(id: str, step: int, error: str = "") -> None:
    """Blocks while the move `id` is in progress. Returns at once for any other ID. An `error` calls the move off."""
    channel = progress.channel()
    if channel is None or not id or _command["id"] != id:
        return
    channel.send("paused", id=id, step=step, error=error)
    channel.flush()
    while _command["id"] == id:
        time.sleep(POLL_INTERVAL)
