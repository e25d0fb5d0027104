"""Gets this rank a keeper in a run that was started without `--keeper`."""

from __future__ import annotations

import os
import queue
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from slurm_ft import env
from slurm_ft.train.runtime import progress

if TYPE_CHECKING:
    from typing import Unpack

    from slurm_ft.wire.rank_packets import KeeperRequest

START_TIMEOUT = 120.0
"""Seconds that the agent waits for its node's keeper to start."""

_replies: queue.SimpleQueue[str] = queue.SimpleQueue()
_lasting = ""
_is_short_lived = False


def request_keeper() -> str | None:
    """Has the run start its keepers if necessary, and waits for the one on this node.

    Returns:
        The path of its socket. None outside a run, with `--keeper off`, or if the keeper does not start.
    """
    path = os.environ.get(env.KEEPER)
    if path:
        return path
    if not _send():
        return None
    try:
        path = _replies.get(timeout=1.25 * START_TIMEOUT)
    except queue.Empty:  # the agent has died or hangs
        return None
    return path if path else None


def request_lasting_keeper() -> None:
    """Like `request_keeper`, but returns at once. The keeper is needed only after a failure, which it must outlast."""
    _send(lasting=True)


def lasting_keeper() -> str:
    """Returns the path of that keeper's socket, or "" while there is none."""
    return _lasting


def is_keeper_short_lived() -> bool:
    """Returns whether `request_lasting_keeper` was refused, as on Kubernetes, where a keeper ends with its pod."""
    return _is_short_lived


def forget_lasting_keeper() -> None:
    global _lasting
    _lasting = ""


def note_handover() -> None:
    """Says that the keeper has been given a checkpoint, which it is to write to storage."""
    _send(handed_over=True)


def _send(**fields: Unpack[KeeperRequest]) -> bool:
    """Sends a packet about the keeper to the agent. Returns False if there is no agent."""
    agent = progress.channel()
    if agent is None:
        return False
    progress.COMMANDS["keeper"] = _receive
    agent.send("keeper", **fields)
    agent.flush()
    return True


def _receive(reply: Mapping[str, Any]) -> None:
    global _lasting, _is_short_lived
    if reply.get("lasting"):
        _lasting = str(reply["path"])
        _is_short_lived = not _lasting
    else:
        _replies.put(str(reply["path"]))
