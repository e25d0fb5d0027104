"""Offers a training rank's state to joining peers. An offer is a named state that is served outside the quorum."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import Any

from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.replicas.healing.catch_up.owner import CatchUpManager
from slurm_ft.train.replicas.healing.transport.peer import PeerTransport

logger = logging.getLogger(__name__)

STATE = "state"
"""The name of the offer that joining peers prefetch."""


def is_wanted(transport: PeerTransport[Any], name: str, asked_at: float) -> bool:
    """Returns whether a peer has recently asked for the offer `name`, or read it."""
    used_at = max(asked_at, transport.offer_read_at(name))
    return time.monotonic() - used_at < transport.stall


def try_offer(transport: PeerTransport[Any], name: str, step: int, get_state: Callable[[], Any]) -> bool:
    """Serves the result of `get_state` as the offer `name`. Returns whether that succeeded."""
    try:
        transport.offer(name, step, get_state())
    except Exception as error:  # such as running out of memory; helping a peer must not end a healthy rank
        logger.warning("cannot offer the %s to a joining peer: %s", name, error)
        return False
    return True


class StateOffer:
    """Serves the state in place, from an optimizer step to the next vote, as long as a joining peer asks for it.

    The transport's threads call `request` and `cancel_request`. The training thread calls the other methods.

    Attributes:
        step: The sync step of the state that is being served, or None. Only the training thread changes it.
    """

    def __init__(self, manager: CatchUpManager, transport: PeerTransport[Any]) -> None:
        self._owner = manager
        self._transport = transport
        self.step: int | None = None
        self._lock = threading.Lock()  # guards `_asked_at`
        self._asked_at: dict[int | None, float] = {}  # when each joining replica last asked

    def request(self, joiner: int | None) -> None:
        """Records that the replica `joiner` wants the state."""
        with self._lock:
            self._asked_at[joiner] = time.monotonic()

    def cancel_request(self, joiner: int | None) -> None:
        """Records that the replica `joiner` needs no further offer."""
        with self._lock:
            self._asked_at.pop(joiner, None)

    def make_if_wanted(self) -> None:
        """Starts to serve the state if a peer wants it. If the requests are old or the offer fails, forgets them."""
        with self._lock:
            if not self._asked_at:
                return
            asked_at = max(self._asked_at.values())
        if self.step is not None or self._owner.sync_step_state.catching_up:
            return
        step = self._owner.current_step()
        get_state = ManagerView(self._owner).full_state_dict
        if is_wanted(self._transport, STATE, asked_at) and try_offer(self._transport, STATE, step, get_state):
            self.step = step
            return
        with self._lock:
            self._asked_at.clear()

    def withdraw(self) -> None:
        """Stops serving the state, so that its tensors may change."""
        if self.step is not None:
            self.step = None
            self._transport.withdraw(STATE)
