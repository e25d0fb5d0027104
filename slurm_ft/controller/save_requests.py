"""Checkpoint requests that the run waits for: before a stop, or from `slurm-ft save`."""

from __future__ import annotations

import secrets
from typing import Any

from slurm_ft.controller.agents import Peers
from slurm_ft.core.state import FINAL, RunState, State
from slurm_ft.protocol import Save

REPEAT = 2.0


def save_request(state: RunState, why: str, within: float) -> dict[str, Any]:
    """Returns the data of a SAVE_REQUESTED for the replicas whose ranks run now."""
    running, over = state.running, FINAL | {State.FINISHED}
    return {
        "id": secrets.token_hex(6),
        "why": why,
        "within": within,
        "attempts": {str(replica): attempt for replica, attempt in running.items()},
        "replicas": [r.id for r in state.replicas if r.state not in over and r.then not in over],
        "hosts": {str(replica): len(state.replicas[replica].hosts) for replica in running},
    }


class SaveRequests:
    """Asks the agents to save, again until all have answered: a message may be lost with a connection, and an agent
    that is asked twice does it once."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._asked_at = float("-inf")

    def remind(self, state: RunState, now: float) -> None:
        """Ask those that have not answered, if it is time. A new save is asked for at once."""
        save = state.save
        if save is None:
            self._asked_at = float("-inf")
            return
        if now - self._asked_at < REPEAT:
            return
        self._asked_at = now
        for replica in {replica for replica, _ in save.hosts | save.ranks}:
            if save.asked(replica, state.running.get(replica, -1)):
                message: Save = {"type": "save", "id": save.id, "attempt": save.attempts[replica]}
                self._peers.send_to_replica(state.replicas[replica], message)
