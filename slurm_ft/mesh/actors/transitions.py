"""The state machine of a default mesh's processes and nodes.

A process:

    STARTING ──come_up──> UP ──lose──> RECOVERING ──come_up──> UP
                                         │    ^
                                   abandon    revive
                                         v    │
                                 HANDLED, FAILED or REMOVED

A process can also be lost while it starts or recovers, and a shrink abandons healthy processes too. While it is
RECOVERING, it waits for one of three things:

| After | It waits for | Then |
| --- | --- | --- |
| `lose` | a decision | `fork`, `renew_host` or `abandon` |
| `kill_for_restart` | its exit | `reap`, and then `fork` or `renew_host` |
| `fork` or `renew_host` | the "up" message of its new incarnation | `come_up` |

A node, which only host_launcher.py sets to STARTING:

    STARTING ──connect_host──> UP ──lose_host──> RECOVERING ──launch──> STARTING
                                                     └──release_host──> HANDLED, FAILED or REMOVED
"""

from __future__ import annotations

import time

from slurm_ft.mesh.calls.state import (
    MeshProcess,
    MeshSlot,
    MeshState,
    ProcessState,
)
from slurm_ft.mesh.errors import MeshFailure


class Transitions:
    """Changes the states and incarnations of processes and nodes. It sends nothing, and decides nothing."""

    def __init__(self, mesh_state: MeshState) -> None:
        self._state = mesh_state
        self._killed: set[int] = set()  # the processes whose next exit is no failure

    def is_killed_for_restart(self, process: MeshProcess) -> bool:
        return process.index in self._killed

    def come_up(self, process: MeshProcess, pid: int) -> None:
        self._state.failed.pop(process.index, None)  # first: a thread that sees UP may call at once
        process.state = ProcessState.UP
        process.pid = pid
        process.failure = None
        self._killed.discard(process.index)  # its whole node may have been restarted instead

    def lose(self, process: MeshProcess, failure: MeshFailure) -> None:
        process.state = ProcessState.RECOVERING
        process.failure = failure
        process.pid = 0
        self._killed.discard(process.index)

    def kill_for_restart(self, process: MeshProcess) -> None:
        self._killed.add(process.index)

    def reap(self, process: MeshProcess) -> None:
        """Records the exit of a process that was killed for a restart."""
        self._killed.discard(process.index)

    def fork(self, process: MeshProcess) -> None:
        """Begins a new incarnation of a process, so that messages from the old one are ignored."""
        process.incarnation = self._state.generation

    def abandon(self, process: MeshProcess, state: ProcessState, failure: MeshFailure | None) -> None:
        """Puts a process in a terminal state. It takes on `failure`, unless it has one of its own."""
        if process.failure is None:
            process.failure = failure
        if state is ProcessState.FAILED and process.failure is not None:
            self._state.failed[process.index] = process.failure  # before another thread sees the state
        process.state = state

    def revive(self, process: MeshProcess) -> None:
        self._state.failed.pop(process.index, None)
        process.state = ProcessState.RECOVERING

    def connect_host(self, slot: MeshSlot, peer: bytes) -> None:
        slot.peer = peer
        slot.state = ProcessState.UP
        slot.last_seen = time.monotonic()

    def lose_host(self, slot: MeshSlot) -> None:
        slot.state = ProcessState.RECOVERING
        slot.peer = b""

    def renew_host(self, slot: MeshSlot, processes: list[MeshProcess]) -> None:
        """Begins a new incarnation of a node and of these processes, so that messages from the old ones are ignored."""
        slot.incarnation = self._state.generation
        for process in processes:
            process.incarnation = slot.incarnation

    def release_host(self, slot: MeshSlot, state: ProcessState) -> None:
        slot.state = state
        slot.peer = b""
