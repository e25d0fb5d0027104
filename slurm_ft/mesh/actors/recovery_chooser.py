"""Chooses the recovery from a failure in a mesh, by the user's handlers or else by the restart policy."""

from __future__ import annotations

import time
from dataclasses import replace

from slurm_ft.mesh.actors.recorder import MeshRecorder
from slurm_ft.mesh.calls.handlers import run_handler
from slurm_ft.mesh.calls.state import Handler, MeshState
from slurm_ft.mesh.decisions import Decision, MeshLoss, RestartRecord, decide, decide_from_handler
from slurm_ft.mesh.errors import MeshFailure


class RecoveryChooser:
    """Consults `handlers` (newest first), then the owner's `__supervise__`, and then the restart policy."""

    def __init__(self, mesh_state: MeshState, history: MeshRecorder, owner: object) -> None:
        self.handlers: list[Handler] = []
        self._state = mesh_state
        self._history = history
        self._owner = owner

    async def choose(self, loss: MeshLoss, failure: MeshFailure) -> Decision:
        """Returns the first decision. The mesh's state may change while a handler runs."""
        mesh_state = self._state
        for handler in self._handlers_in_order():
            result = await run_handler(handler, failure)
            decision = decide_from_handler(
                result, time.monotonic(), loss, mesh_state.restarts, mesh_state.policy, mesh_state.spare_count
            )
            if decision is not None:
                return decision
        return self._choose_by_policy(loss)

    def _handlers_in_order(self) -> list[Handler]:
        handlers = list(reversed(self.handlers))
        owners_handler = getattr(self._owner, "__supervise__", None)
        if owners_handler is not None:
            handlers.append(owners_handler)
        return handlers

    def _choose_by_policy(self, loss: MeshLoss) -> Decision:
        mesh_state = self._state
        now = time.monotonic()
        replica = self._replica_of(loss.slot)
        if replica not in mesh_state.coupled:
            return decide(now, loss, mesh_state.restarts, mesh_state.policy, mesh_state.spare_count)
        # Chance decides which rank of a failing training exits first, so they share one budget.
        shared = [_charge_to(loss, past) for past in mesh_state.restarts if self._replica_of(past.slot) == replica]
        progressed = now - self._history.seconds_since_progress(replica)
        return decide(now, loss, shared, mesh_state.policy, mesh_state.spare_count, progressed)

    def _replica_of(self, slot_number: int) -> int:
        return self._state.replica_of_slot(self._state.slots[slot_number])


def _charge_to(loss: MeshLoss, restart: RestartRecord) -> RestartRecord:
    """Returns an earlier restart as if it had been one of the process or node that has now failed."""
    index = None if restart.index is None else loss.index
    return replace(restart, slot=loss.slot, index=index)
