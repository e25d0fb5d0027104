"""What is known of a running mesh: its processes and hosts. Data only; who changes it is beside it.

process   STARTING ──> UP ──lost──> REPAIRING ──> UP
                                        ├──> LEFT     handled by the owner: calls get a SupervisionError
                                        ├──> FAILED   propagated: calls raise its MeshFailure
                                        └──> OUT      the mesh shrank: calls go to the others
host      the same; its processes follow it

A call is over when nobody is waited for; its answers are kept as they came, and made into values by whoever asks for
them (see `slurm_ft.mesh.values`).
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING

from slurm_ft.core.spec import Policy
from slurm_ft.launch.base import StepHandle
from slurm_ft.launch.layout import Layout
from slurm_ft.mesh.call import Call
from slurm_ft.mesh.decisions import Repair
from slurm_ft.mesh.errors import MeshFailure
from slurm_ft.mesh.extent import Extent
from slurm_ft.paths import RunPaths

if TYPE_CHECKING:
    from slurm_ft.mesh.framing import Header
    from slurm_ft.mesh.wire import ClientEnd


Handler = Callable[[MeshFailure], object]


class ProcessState(StrEnum):
    """Of a process or a host; see the module's table."""

    STARTING = "starting"
    UP = "up"
    REPAIRING = "repairing"
    LEFT = "lost, handled"
    FAILED = "failed"
    OUT = "taken out"


GIVEN_UP = (ProcessState.LEFT, ProcessState.FAILED, ProcessState.OUT)


@dataclass
class MeshProcess:
    """One process. `sent` holds the calls that it has and has not answered, `queue` those it is to get."""

    index: int
    state: ProcessState = ProcessState.STARTING
    incarnation: int = 0
    pid: int = 0
    failure: MeshFailure | None = None
    sent: dict[int, Call] = field(default_factory=dict)
    queue: list[tuple[Call | None, Header, bytes]] = field(default_factory=list)
    asked_to_end: bool = False


@dataclass
class MeshSlot:
    """One host of the mesh, whichever host it is just now. News of another `incarnation` does not count."""

    number: int
    host: str
    state: ProcessState = ProcessState.STARTING
    incarnation: int = 0
    peer: bytes = b""
    step: StepHandle | None = None
    seen: float = 0.0


class Crew:
    """The processes and hosts of one mesh, and the client's end of the wire to them.

    `failed` holds the failures that were propagated, by place; other threads read it. `generation` counts repairs.
    """

    def __init__(self, name: str, paths: RunPaths, layout: Layout, extent: Extent, policy: Policy) -> None:
        self.name, self.paths, self.extent, self.policy = name, paths, extent, policy
        self.slots = [MeshSlot(number, host) for number, host in enumerate(itertools.chain(*layout.replicas))]
        self.spares = list(layout.spares)
        self.replicas = len(layout.replicas)
        self.per_host = extent.size // len(self.slots)
        self.processes = [MeshProcess(index) for index in range(extent.size)]
        self.failed: dict[int, MeshFailure] = {}
        self.repairs: list[Repair] = []
        self.generation = 0
        self.stopping = False
        self.end: ClientEnd

    def processes_of(self, slot: MeshSlot) -> list[MeshProcess]:
        return self.processes[slot.number * self.per_host : (slot.number + 1) * self.per_host]

    def at(self, slot: MeshSlot, local: int) -> MeshProcess:
        """The process that a host knows by this number."""
        return self.processes[slot.number * self.per_host + local]

    def slot_of(self, process: MeshProcess) -> MeshSlot:
        return self.slots[process.index // self.per_host]

    def order(self, process: MeshProcess, kind: str, **more: int) -> None:
        """Have a process's host "fork" or "kill" it, if the host is there."""
        if peer := self.slot_of(process).peer:
            self.end.send(peer, {"k": kind, "local": process.index % self.per_host, **more})

    def send(self, indices: Iterable[int], header: Header, parts: Sequence[bytes] = ()) -> None:
        """Send to those of these processes that are up: one message a host."""
        locals_: dict[bytes, list[int]] = {}
        for process in [self.processes[index] for index in indices]:
            if process.state is ProcessState.UP:
                locals_.setdefault(self.slot_of(process).peer, []).append(process.index % self.per_host)
        for peer, to in locals_.items():
            self.end.send(peer, {**header, "to": to}, parts)
