"""Pauses a rank at a step boundary for a planned move or a stop, so that it makes no update that would be lost.

A paused rank waits until it is stopped, or until the controller calls the move off.

Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from typing import Any

from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.stopping import sigterm

# The values of core.move_state.Method, which needs a newer Python than ranks do.
PEERS = "peers"
CHECKPOINT = "checkpoint"
SNAPSHOT = "snapshot"
STOP = "stop"
"""core.saves.STOP: a snapshot before the run stops."""
POLL_INTERVAL = 0.05

_command: Mapping[str, Any] = {"id": "", "method": "", "number": 0}
_lock = threading.Lock()


def receive(command: Mapping[str, Any]) -> None:
    """Stores the agent's command to pause or to go on, unless a newer one has arrived."""
    global _command
    with _lock:  # each command arrives in its own thread
        if command["number"] > _command["number"]:
            _command = command


progress.COMMANDS["pause"] = receive


def announce(method: str) -> None:
    """Notifies the agent that this rank can pause by `method`."""
    progress.send("can_pause", method=method)


def withdraw(method: str) -> None:
    progress.send("can_pause", method=method, withdrawn=True)


def requested(method: str) -> str:
    """Returns the ID of the request that is waiting for a pause by `method`, or ""."""
    command = _command
    return str(command["id"]) if command["method"] == method else ""


def hold(id: str, step: int, error: str = "") -> None:
    """Blocks while the request `id` is open. Returns at once for any other ID. An `error` calls a move off."""
    channel = progress.channel()
    is_open = bool(id) and _command["id"] == id
    if channel is None or not is_open:
        return
    channel.send("paused", id=id, step=step, error=error)
    channel.flush()
    while _command["id"] == id and not _script_ends_by_itself():
        time.sleep(POLL_INTERVAL)


def _script_ends_by_itself() -> bool:
    """Returns whether the pause must end, so that the script can react to a stop.

    A script's SIGTERM handler may only set a flag, on which its loop saves and exits.
    """
    if _command["method"] != STOP or not sigterm.is_handled_by_script():
        return False
    if sigterm.received:
        return True
    can_notice_sigterm = sigterm.watch()
    return not can_notice_sigterm
