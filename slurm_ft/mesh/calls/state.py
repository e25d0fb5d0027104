"""The client's record of the processes and nodes of a mesh. The supervisor and the call router update it.

Processes and nodes have the same states:

    STARTING ──> UP ──failure──> RECOVERING ──> UP
                                     ├──> HANDLED   calls return a SupervisionError for the process
                                     ├──> FAILED    calls raise the MeshFailure
                                     └──> REMOVED   the mesh shrank; calls skip the process
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import TYPE_CHECKING, Protocol

from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.launch.node_assignment import NodeAssignment
from slurm_ft.mesh.calls.call import Call
from slurm_ft.mesh.decisions import RestartRecord
from slurm_ft.mesh.errors import MeshFailure, SupervisionError, TrainingFinished
from slurm_ft.mesh.extent import Extent
from slurm_ft.run_folder.paths import RunPaths

if TYPE_CHECKING:
    from slurm_ft.mesh.transport.framing import Header


Handler = Callable[[MeshFailure], object]
LossError = type[SupervisionError | TrainingFinished]


class Socket(Protocol):
    def send(self, peer: bytes, header: Header, parts: Sequence[bytes] = ()) -> None: ...

    def close(self) -> None: ...


class ProcessState(StrEnum):
    """The state of a process or node. The values are public: `ProcessMesh.states` returns them."""

    STARTING = "starting"
    UP = "up"
    RECOVERING = "repairing"
    HANDLED = "lost, handled"
    FAILED = "failed"
    REMOVED = "taken out"


TERMINAL_STATES = (ProcessState.HANDLED, ProcessState.FAILED, ProcessState.REMOVED)


@dataclass
class MeshProcess:
    """One worker. `sent` holds its calls in flight, and `queue` the calls to send once it is up."""

    index: int
    state: ProcessState = ProcessState.STARTING
    incarnation: int = 0
    pid: int = 0
    failure: MeshFailure | None = None
    sent: dict[int, Call] = field(default_factory=dict)
    queue: list[tuple[Call | None, Header, bytes]] = field(default_factory=list)
    error: LossError = SupervisionError


@dataclass
class MeshSlot:
    """A node's position in the mesh, which a spare can take over. Messages from other incarnations are ignored."""

    number: int
    host: str
    state: ProcessState = ProcessState.STARTING
    incarnation: int = 0
    peer: bytes = b""
    last_seen: float = 0.0


def run_name(mesh_name: str) -> str:
    return re.sub(r"[^\w.=+-]", "_", mesh_name)[:100]


class MeshState:
    """The processes and nodes of one mesh, and the client's socket to them.

    `failed` maps process indices to propagated failures, and user threads read it. `generation` counts restarts and
    shrinks. `coupled` has the replicas whose processes are the ranks of a training (agentless_rank.py), and so fail
    together. `shared_spares` is one list for all meshes of a split allocation. Only the event loop removes nodes from
    it.
    """

    def __init__(self, name: str, paths: RunPaths, layout: NodeAssignment, extent: Extent, policy: Policy) -> None:
        self.name = name
        self.paths = paths
        self.extent = extent
        self.policy = policy
        self.slots = [MeshSlot(number, host) for number, host in enumerate(itertools.chain(*layout.replicas))]
        self.spares = list(layout.spares)
        self.shared_spares: list[str] = []
        self.borrowed: list[str] = []
        self.replicas = len(layout.replicas)
        self.per_host = extent.size // len(self.slots)
        self.processes = [MeshProcess(index) for index in range(extent.size)]
        self.failed: dict[int, MeshFailure] = {}
        self.restarts: list[RestartRecord] = []
        self.generation = 0
        self.coupled: set[int] = set()
        self.stopping = False
        self.socket: Socket

    def run_spec(self, replica: ReplicaSpec, cluster: str) -> RunSpec:
        """Returns the spec of a run that has this mesh's shape."""
        replica = replace(replica, hosts=len(self.slots) // self.replicas, ranks_per_host=self.per_host)
        return RunSpec(run_name(self.name), replica, self.replicas, len(self.spares), cluster, self.policy)

    @property
    def spare_count(self) -> int:
        return len(self.spares) + len(self.shared_spares)

    def borrow_spares(self, count: int) -> None:
        """Makes up to `count` shared spares this mesh's own."""
        hosts = self.shared_spares[:count]
        del self.shared_spares[: len(hosts)]
        self.borrowed += hosts
        self.spares += hosts

    def take_spare(self) -> str:
        """Removes and returns the next spare node: one of the mesh's own, or else a shared one."""
        if not self.spares:
            self.borrow_spares(1)
        return self.spares.pop(0)

    def return_spares(self) -> None:
        """Gives the shared spares back when the mesh has ended. They go last, because they may have failed."""
        while self.borrowed:
            self.shared_spares.append(self.borrowed.pop())

    def processes_of(self, slot: MeshSlot) -> list[MeshProcess]:
        return self.processes[slot.number * self.per_host : (slot.number + 1) * self.per_host]

    def process_at(self, slot: MeshSlot, local: int) -> MeshProcess:
        """Returns the process with local rank `local` on a node."""
        return self.processes[slot.number * self.per_host + local]

    def slot_of(self, process: MeshProcess) -> MeshSlot:
        return self.slots[process.index // self.per_host]

    def slot_of_peer(self, peer: bytes) -> MeshSlot:
        return self.slots[int(peer.partition(b".")[0])]

    def slots_of_replica(self, replica: int) -> list[MeshSlot]:
        size = len(self.slots) // self.replicas
        return self.slots[replica * size : (replica + 1) * size]

    def processes_of_replica(self, replica: int) -> list[MeshProcess]:
        size = len(self.processes) // self.replicas
        return self.processes[replica * size : (replica + 1) * size]

    def rank_of(self, process: MeshProcess) -> tuple[int, int]:
        """Returns the replica of a process, and its rank there."""
        return divmod(process.index, len(self.processes) // self.replicas)

    def replica_of_slot(self, slot: MeshSlot) -> int:
        return slot.number * self.replicas // len(self.slots)

    def send_command(self, process: MeshProcess, kind: str, **fields: object) -> None:
        """Sends a "fork", "kill" or "inject" command for a worker to its host process, if that is connected."""
        if peer := self.slot_of(process).peer:
            self.socket.send(peer, {"k": kind, "local": process.index % self.per_host, **fields})

    def send(self, indices: Iterable[int], header: Header, parts: Sequence[bytes] = ()) -> None:
        """Sends a message to those of the given processes that are up, batched into one message per node."""
        ranks_by_peer: dict[bytes, list[int]] = {}
        for process in [self.processes[index] for index in indices]:
            if process.state is ProcessState.UP:
                ranks_by_peer.setdefault(self.slot_of(process).peer, []).append(process.index % self.per_host)
        for peer, local_ranks in ranks_by_peer.items():
            self.socket.send(peer, {**header, "to": local_ranks}, parts)
