"""Checkpoint requests that the run waits for: before a stop, or from `slurm-ft save`."""

from __future__ import annotations

from slurm_ft.controller.agents import AgentRegistry
from slurm_ft.core.event_data import SaveRequested
from slurm_ft.core.state import FINAL, RunState, State
from slurm_ft.util import secrets
from slurm_ft.wire.protocol import Save

RESEND_INTERVAL = 2.0
MAX_RESEND_INTERVAL = 60.0


def save_request(state: RunState, why: str, within: float) -> SaveRequested:
    """Returns the data of a SAVE_REQUESTED event for the replicas that are running."""
    running = state.running
    finished = FINAL | {State.FINISHED}
    return {
        "id": secrets.token_hex(6),
        "why": why,
        "within": within,
        "attempts": {str(replica): attempt for replica, attempt in running.items()},
        "replicas": [r.id for r in state.replicas if r.state not in finished and r.then not in finished],
        "hosts": {str(replica): len(state.replicas[replica].hosts) for replica in running},
    }


class SaveRequests:
    """Resends a save request until all agents have replied. Messages can be lost, and agents ignore duplicates."""

    def __init__(self, agents: AgentRegistry) -> None:
        self._agents = agents
        self._sent_id = ""
        self._sent_at = float("-inf")
        self._interval = RESEND_INTERVAL

    def remind(self, state: RunState, now: float) -> None:
        """Sends the pending request to replicas that have not replied: at once, then at intervals."""
        save = state.save
        if save is None:
            return
        if save.id == self._sent_id and now - self._sent_at < (RESEND_INTERVAL if save.hosts else self._interval):
            return
        # Each reminder adds the agents' replies to the event log again, and a write may take many minutes.
        self._interval = RESEND_INTERVAL if save.hosts else min(2 * self._interval, MAX_RESEND_INTERVAL)
        self._sent_id = save.id
        self._sent_at = now
        for replica in {replica for replica, _ in save.hosts | save.ranks}:
            if save.asked(replica, state.running.get(replica, -1)):
                message: Save = {"type": "save", "id": save.id, "attempt": save.attempts[replica]}
                if (move := state.moves.current) and (move.id, move.replica) == (save.id, replica):
                    message["pause"] = True
                self._agents.send_to_replica(state.replicas[replica], message)
