"""Drives a mesh's real call router without processes or sockets."""

from __future__ import annotations

import itertools
import pickle
from typing import Any

from slurm_ft.core.spec import Policy
from slurm_ft.launch.node_assignment import assign
from slurm_ft.mesh.calls.call import Call
from slurm_ft.mesh.calls.router import ActorRecord, CallRouter
from slurm_ft.mesh.calls.state import MeshState, ProcessState
from slurm_ft.mesh.errors import MeshFailure
from slurm_ft.mesh.extent import Extent
from slurm_ft.run_folder.paths import RunPaths

HOSTS = 2
PER_HOST = 2
SIZE = HOSTS * PER_HOST


class World:
    """A call router connected to fake workers. `inbox` holds each worker's unanswered messages."""

    def __init__(self) -> None:
        layout = assign([f"h{n}" for n in range(HOSTS)], 1, HOSTS)
        self.extent = Extent(("replica", "host", "gpu"), (1, HOSTS, PER_HOST))
        self.mesh_state = MeshState("m", RunPaths("/nowhere"), layout, self.extent, Policy())
        self.mesh_state.socket = self  # type: ignore[assignment]
        for slot in self.mesh_state.slots:
            slot.peer = str(slot.number).encode()
        self.router = CallRouter(self.mesh_state)
        self.inbox: list[list[dict[str, Any]]] = [[] for _ in range(SIZE)]
        self.actors: list[list[int]] = [[] for _ in range(SIZE)]
        self.calls: list[Call] = []
        self.cancelled: set[int] = set()
        self.numbers = itertools.count(1)

    def send(self, peer: bytes, header: dict[str, Any], parts: list[bytes] = ()) -> None:  # type: ignore[assignment]
        for local in header["to"]:
            index = int(peer) * PER_HOST + local
            assert self.mesh_state.processes[index].state is ProcessState.UP
            if header["k"] == "cancel":
                self.inbox[index] = [sent for sent in self.inbox[index] if sent["i"] != header["i"]]
            else:
                self.inbox[index].append(header)

    def call(self, wait: bool) -> None:
        call = Call(next(self.numbers), self.extent.region, "f")
        self.calls.append(call)
        self.router.submit(call, {"k": "call", "i": call.number}, b"", None, wait)

    def spawn(self) -> None:
        number = next(self.numbers)
        spawn_call = Call(number, self.extent.region, "actor")
        self.calls.append(spawn_call)
        self.router.spawn(
            ActorRecord(number, {"k": "spawn", "i": number, "a": number, "what": "actor"}, b"", spawn_call)
        )

    def cancel(self) -> None:
        for call in self.calls:
            if not call.done and call.raw.cancel():
                self.router.cancel(call)
                return

    def answer(self, index: int) -> None:
        """Makes a worker respond to its oldest message."""
        if not self.inbox[index]:
            return
        header = self.inbox[index].pop(0)
        if header["k"] == "spawn":
            self.actors[index].append(header["a"])
        slot = self.mesh_state.slots[index // PER_HOST]
        reply = {"k": "r", "i": header["i"], "local": index % PER_HOST}
        if not header.get("quiet"):
            self.router.on_result(slot, reply, pickle.dumps((header["i"], index)))

    def up(self, index: int) -> None:
        process = self.mesh_state.processes[index]
        if process.state in (ProcessState.STARTING, ProcessState.RECOVERING):
            process.state = ProcessState.UP
            self.router.on_up(process)

    def lose(self, index: int) -> None:
        process = self.mesh_state.processes[index]
        if process.state is ProcessState.UP:
            process.state = ProcessState.RECOVERING
            process.failure = MeshFailure("m", (self.extent.point(index),), "h", "killed")
            self.inbox[index] = []
            self.actors[index] = []
            self.router.on_lost(process, process.failure)

    def give_up(self, index: int, state: ProcessState) -> None:
        process = self.mesh_state.processes[index]
        if process.state is ProcessState.RECOVERING:
            process.state = state
            self.router.abandon(process)
