"""Handles the reports of the processes that train in a default mesh, as a run's controller would.

agentless_rank.py sends them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from slurm_ft.core.run_end import PEERS_FINISHED
from slurm_ft.mesh.actors.recorder import MeshRecorder
from slurm_ft.mesh.calls.interruptions import Interruptions
from slurm_ft.mesh.calls.state import MeshProcess, MeshSlot, MeshState, ProcessState
from slurm_ft.mesh.transport.framing import Header
from slurm_ft.util.aio import Tasks
from slurm_ft.wire import protocol

CHECK_INTERVAL = 0.5
"""Seconds between two checks of the replicas whose peers have finished."""


class Trainings:
    """Finds the replicas whose torchft peers have finished without them, from all `as_rank` blocks.

    Such a replica has no peer to heal from. It would train alone from step 0, and could overwrite the result. The URL
    of a Lighthouse identifies a training.
    """

    def __init__(self, replicas: int) -> None:
        self._replicas = replicas
        self._lighthouses: dict[int, str] = {}
        """The Lighthouse of each replica that is in a block."""
        self._finished: dict[int, str] = {}
        """The Lighthouse of each replica whose last block has ended."""
        self._finished_by_peer: dict[tuple[int, str], float] = {}
        """When a peer has finished a training, by replica and Lighthouse, until that replica finishes it too."""

    def entered(self, replica: int, lighthouse: str) -> None:
        self._lighthouses[replica] = lighthouse
        self._finished.pop(replica, None)

    def interrupted(self, replica: int) -> None:
        self._lighthouses.pop(replica, None)

    def finished(self, replica: int, has_committed: bool, now: float) -> None:
        """Records the end of a replica's block. If it is the first to finish a training, its peers are behind."""
        lighthouse = self._lighthouses.pop(replica, "")
        self._finished[replica] = lighthouse
        is_first = self._finished_by_peer.pop((replica, lighthouse), None) is None
        if lighthouse and has_committed and is_first:
            for peer in set(range(self._replicas)) - {replica}:
                self._finished_by_peer.setdefault((peer, lighthouse), now)

    def peers(self, replica: int) -> list[int]:
        """Returns the other replicas that are in the training of this one, or have finished it."""
        lighthouse = self._lighthouses.get(replica)
        if not lighthouse:
            return []
        blocks = self._lighthouses
        if replica in self.unfinished():
            blocks = self._finished | blocks
        return [peer for peer, url in blocks.items() if url == lighthouse and peer != replica]

    def unfinished(self) -> dict[int, float]:
        """Returns the replicas that are in a training that a peer has finished, each with the time of that."""
        finished_at = {}
        for replica, lighthouse in self._lighthouses.items():
            if (replica, lighthouse) in self._finished_by_peer:
                finished_at[replica] = self._finished_by_peer[replica, lighthouse]
        return finished_at


class RankReports:
    """Confirms commits, and follows the `as_rank` blocks. Runs only on the mesh's event loop.

    It calls `stop_training` with a replica whose torchft peers have finished without it, and with the reason.

    Attributes:
        finished_replicas: The replicas whose last `as_rank` block has finished a torchft training.
    """

    def __init__(
        self,
        mesh_state: MeshState,
        interruptions: Interruptions,
        history: MeshRecorder,
        tasks: Tasks,
        stop_training: Callable[[int, str], None],
    ) -> None:
        self.finished_replicas: set[int] = set()
        self._state = mesh_state
        self._interruptions = interruptions
        self._history = history
        self._tasks = tasks
        self._stop_training = stop_training
        self._trainings = Trainings(mesh_state.replicas)

    def on_report(self, slot: MeshSlot, header: Header) -> None:
        """Records a rank's report, and acts on it."""
        process = self._state.process_at(slot, header["local"])
        if process.state is not ProcessState.UP:  # it belongs to an attempt that has failed
            return
        replica, _ = self._state.rank_of(process)
        report = header["report"]
        self._history.on_report(process, report)
        if report["type"] == "confirm":
            self._answer_confirm(process, replica, report)
        elif report["type"] == "rank_started":
            self._on_entered(process, replica, report["call"], report["lighthouse"])
        elif report["type"] == "rank_done":
            self._interruptions.on_left(process.index)
            if self._history.has_finished(replica):
                self._on_finished(replica)

    def on_interrupted(self, replica: int) -> None:
        """Records that a replica has lost a process, and so is no longer in a training."""
        self._trainings.interrupted(replica)

    def on_stopped(self, replica: int) -> None:
        """Records that `stop_training` has ended a replica's training, so that its processes fail singly again."""
        self._state.coupled.discard(replica)

    def _answer_confirm(self, process: MeshProcess, replica: int, request: protocol.Confirm) -> None:
        refusal = self._history.why_outdated(replica, self._trainings.peers(replica), request)
        self._state.send([process.index], {"k": "confirmed", "id": request["id"], "refusal": refusal or ""})

    def _on_entered(self, process: MeshProcess, replica: int, call: int, lighthouse: str) -> None:
        self._state.coupled.add(replica)
        self.finished_replicas.discard(replica)
        self._interruptions.on_entered(process, call)
        self._trainings.entered(replica, lighthouse)
        if replica in self._trainings.unfinished():
            self._stop_training(replica, PEERS_FINISHED)

    def _on_finished(self, replica: int) -> None:
        has_committed = self._history.has_committed(replica)
        if has_committed:
            self.finished_replicas.add(replica)
        self._state.coupled.discard(replica)
        self._trainings.finished(replica, has_committed, time.monotonic())
        self._tasks.spawn(self._stop_replicas_left_behind())

    async def _stop_replicas_left_behind(self) -> None:
        """Watches the replicas whose peers have finished, and stops each that does not finish in time."""
        while not self._state.stopping:
            unfinished = self._trainings.unfinished()
            if not unfinished:
                return
            for replica, finished_at in unfinished.items():
                if why := self._history.why_left_behind(replica, time.monotonic() - finished_at):
                    self._stop_training(replica, why)
            await asyncio.sleep(CHECK_INTERVAL)
