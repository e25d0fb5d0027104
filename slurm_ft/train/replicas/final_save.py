"""The ending of `titan` and `ReplicatedOptimizer`: one replica writes the final model, and the others stand by.

The controller chooses the writer (controller/checkpoints/final_save.py). Where there is none, as in a mesh, the members
of the last quorum take turns in their order.
"""

from __future__ import annotations

import math
import os
import queue
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from slurm_ft import env
from slurm_ft.train.replicas import lighthouse, survivors
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.rank_info import RankInfo

POLL_INTERVAL = 0.25
STATUS_INTERVAL = 2.0
SILENCE = 10.0
"""Seconds without a heartbeat after which a writer counts as lost, unless an agent reports it first."""
MAX_SILENT = 64
"""The Lighthouse never forgets an ID, so only the latest to fall silent are reported."""
CONTROLLER_TIMEOUT = 120.0
"""Seconds without a reply after which the first replica writes anyway. A head failover takes less."""


def can_ask_controller() -> bool:
    """Returns whether there is a controller that knows all replicas."""
    return progress.has_controller() and env.MAJORITY in os.environ


def has_handover() -> bool:
    """Returns whether there are several replicas, and a controller that knows them all."""
    return can_ask_controller() and RankInfo.from_environ().replicas > 1


def wait_for_turn(
    id: str,
    step: int,
    member: str,
    ahead: Sequence[str] | None,
    is_written: Callable[[], bool] | None = None,
    awaited: str = "write",
) -> bool:
    """Returns True if this replica gets the `awaited` turn, or False once it is no longer needed. Call it in rank 0.

    Args:
        id: The ID under which the writer reports the checkpoint, or '' if the program has only one final save.
        step: The number of sync steps in this replica's state.
        member: Its ID in torchft.
        ahead: The IDs of the replicas that come first, or None if this one has no place in that order.
        is_written: Whether the model is on disk. It is needed where there is no controller.
        awaited: After its own write has failed, a replica waits for `fail`, on which it raises its error. That needs
            a controller.
    """
    if has_handover():
        return wait_for_controller(id, step, member, ahead, awaited)
    assert ahead is not None
    assert is_written is not None
    return _wait_for_peers(member, ahead, is_written)


def _wait_for_peers(member: str, ahead: Sequence[str], is_written: Callable[[], bool]) -> bool:
    """Returns True once all replicas `ahead` are lost or silent, or False once one of them has written the model."""
    while True:
        ahead = survivors.not_lost(ahead)
        is_next = not ahead or set(ahead) <= set(silent_peers(member))
        if is_written():  # checked last, because a writer exits when it is done
            return False
        if is_next:
            return True
        time.sleep(POLL_INTERVAL)


def wait_for_controller(
    id: str, step: int, member: str, ahead: Sequence[str] | None, awaited: str, is_implied: bool = False
) -> bool:
    """Returns True once the controller gives this replica the `awaited` turn, or False once it lets it leave.

    Only the first replica gives up on a silent controller, and takes its turn. The others cannot know whether that has
    succeeded, and their agents end them if no controller returns.
    """
    is_first = ahead is not None and not survivors.not_lost(ahead)
    replies: queue.SimpleQueue[Mapping[str, Any]] = queue.SimpleQueue()
    progress.COMMANDS["final_turn"] = replies.put
    timeout = CONTROLLER_TIMEOUT if is_first else math.inf
    began = time.monotonic()
    checked_at = began
    silent: list[str] = []
    while time.monotonic() - began < timeout:
        if time.monotonic() - checked_at > STATUS_INTERVAL:
            silent = silent_peers(member)
            checked_at = time.monotonic()
        progress.send("final_save", id=id, step=step, is_first=is_first, silent=silent, is_implied=is_implied)
        for reply in _until_quiet(replies):
            if reply["id"] == id and reply["turn"] in (awaited, "leave"):
                return bool(reply["turn"] == awaited)
            timeout = math.inf  # another replica may have got the turn
    return True


def _until_quiet(replies: queue.SimpleQueue[Mapping[str, Any]]) -> Iterator[Mapping[str, Any]]:
    """Yields replies until none has come for POLL_INTERVAL."""
    while True:
        try:
            yield replies.get(timeout=POLL_INTERVAL)
        except queue.Empty:
            return


def silent_peers(member: str) -> list[str]:
    """Returns the replicas whose heartbeats have stopped, unless the script has shut all its Managers down."""
    status = lighthouse.current_status()
    if status.heartbeats.get(member, math.inf) > lighthouse.MAX_HEARTBEAT_AGE:
        return []
    silent = sorted((age, name) for name, age in status.heartbeats.items() if age > SILENCE)
    return [name for _, name in silent[:MAX_SILENT]]
