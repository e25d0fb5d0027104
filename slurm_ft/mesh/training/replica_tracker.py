"""Derives the states of a training mesh's processes from its run's events and its relays' messages.

The controller makes all decisions. A replica's processes come up together and fail together, so a call reaches either
all of an attempt or none of it. Runs only on the mesh's event loop.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from slurm_ft.core.events import Event
from slurm_ft.core.reasons import Reason
from slurm_ft.core.run_end import why_run_must_end
from slurm_ft.core.state import FINAL, RANKS_RUN, Replica, RunState, State
from slurm_ft.core.transitions import observe
from slurm_ft.mesh.calls.router import CallRouter
from slurm_ft.mesh.calls.state import TERMINAL_STATES, MeshProcess, MeshSlot, MeshState, ProcessState
from slurm_ft.mesh.errors import MeshFailure, SupervisionError, TrainingFinished
from slurm_ft.mesh.training.absences import Absences
from slurm_ft.mesh.transport.delivery import Delivery
from slurm_ft.mesh.transport.framing import Header
from slurm_ft.mesh.transport.sockets import ClientSocket
from slurm_ft.run_folder.paths import RunPaths

HAS_WORKERS = RANKS_RUN | {State.FINISHED}


class _Node(NamedTuple):
    """The workers that the relay `peer` has announced."""

    attempt: int
    peer: bytes
    pids: list[int]


class ReplicaTracker:
    """Also the mesh's socket. `on_news` asks for the run's events, and then for a call of `update`.

    Attributes:
        run: The state of the run.
        unfinished: The processes that have entered `as_rank`, and have not left it in any attempt since.
        on_failure: Called with each failure of a replica.
        on_given_up: Called when a replica is out for good, although it was needed.
    """

    def __init__(
        self, mesh_state: MeshState, router: CallRouter, files: RunPaths, address: str, on_news: Callable[[], None]
    ) -> None:
        self.run = RunState()
        self.unfinished: set[int] = set()
        self.on_failure: Callable[[MeshFailure], object] = lambda _: None
        self.on_given_up: Callable[[MeshFailure], object] = lambda _: None
        self._mesh = mesh_state
        self._router = router
        self._on_news = on_news
        self._socket = ClientSocket(files, address, self._from_relay)
        self._relays: dict[bytes, Delivery] = {}
        self._announced: dict[int, _Node] = {}  # by slot
        self._serving: dict[int, int] = {}  # the attempt of each replica to which calls were sent, until it has failed
        self._outdated: dict[int, int] = {}  # the last attempt of each replica that must not come up
        self._absences: dict[int, Absences] = {}  # by replica

    # The relays.

    def send(self, peer: bytes, header: Header, parts: Sequence[bytes] = ()) -> None:
        replica = self._mesh.replica_of_slot(self._mesh.slot_of_peer(peer))
        self._relays[peer].send({**header, "attempt": self._serving[replica]}, parts)

    def close(self) -> None:
        self._socket.close()

    def _from_relay(self, peer: bytes, header: Header, parts: list[bytes]) -> None:
        if peer not in self._relays:
            self._relays[peer] = Delivery(partial(self._socket.send, peer))
        if header["k"] == "beat":
            self._relays[peer].beat()
        if not self._relays[peer].accepts(header):
            return
        slot = self._mesh.slot_of_peer(peer)
        number = self._mesh.replica_of_slot(slot)
        if header["k"] == "up":
            node = _Node(header["attempt"], peer, header["pids"])
            self._announced[slot.number] = max(node, self._announced.get(slot.number, node))
            self._on_news()
        elif header["k"] == "gone":
            self._outdate(number, header["attempt"])
            if header["attempt"] == self._serving.get(number) and not self._mesh.stopping:
                _, rank = self._mesh.rank_of(self._mesh.process_at(slot, header["local"]))
                self._suspend(number, self._failure(number, "it has exited", rank))
            self._on_news()
        elif peer == slot.peer:
            for result, payload in zip(header["rs"], parts, strict=True):
                self._from_worker(slot, result, payload)

    def _from_worker(self, slot: MeshSlot, header: Header, payload: bytes) -> None:
        process = self._mesh.process_at(slot, header["local"])
        index = process.index
        absences = self._absences[self._mesh.replica_of_slot(slot)]
        if header["k"] == "entered":
            self.unfinished.add(index)
            if self._mesh.replica_of_slot(slot) in self._serving:  # the news of its failure can be faster
                self._router.interruptions.on_entered(process, header["i"])
            absences.on_entered(index, header["i"])
            self._fail_absent_rank(absences)
        elif header["k"] == "left":
            self.unfinished.discard(index)
            self._router.interruptions.on_left(index)
            absences.on_left(index)
        else:
            if "error" in header:
                absences.on_error(index, header)
                self._fail_absent_rank(absences)
            self._router.on_result(slot, header, payload)

    def _fail_absent_rank(self, absences: Absences) -> None:
        """Its error becomes a failure of its replica, as it would under torchrun."""
        if (absent := absences.pop()) is None:
            return
        index, error = absent
        number, rank = self._mesh.rank_of(self._mesh.processes[index])
        what = f"rank {rank} raised before as_rank(), where its peers wait: {error['error']}"
        self._mesh.send([index], {"k": "restart", "error": {"rank": rank, "what": what, "traceback": error["trace"]}})
        self._suspend(number, self._failure(number, what, rank))

    # The run.

    def observe(self, event: Event) -> None:
        before = self.run.replica_of(event)
        self.run = observe(self.run, event)
        replica = self.run.replica_of(event)
        if before is None or replica is None or before.state not in HAS_WORKERS or replica.state in HAS_WORKERS:
            return
        self._outdate(replica.id, before.attempt)
        awaits_program = bool(self.run.roles and self.run.save)  # a Monarch program must save without this replica
        if (self.run.stop and not awaits_program) or self._mesh.stopping:  # the calls fail when the run has ended
            return
        has_failed = replica.failures > before.failures
        failure = self._describe(replica, event.data.get("code")) if has_failed else self._describe_end(replica)
        if self._serving.get(replica.id) == before.attempt:
            self._lose(replica.id, failure)
        if has_failed and not event.data.get("requested"):
            self.on_failure(failure)

    def update(self) -> None:
        """Follows the events that were read. A relay may be ahead of them."""
        for replica in self.run.replicas:
            slots = self._mesh.slots_of_replica(replica.id)
            for slot, host in zip(slots, replica.hosts, strict=True):
                slot.host = host
            nodes = [self._announced.get(slot.number, _Node(0, b"", [])) for slot in slots]
            attempt = nodes[0].attempt
            is_new = attempt > self._outdated.get(replica.id, 0)
            if is_new and all(node.attempt == attempt for node in nodes):
                self._bring_up(replica.id, nodes)
            elif self._is_out(replica) and not self._is_ending():
                self._give_up(replica)

    def restart(self, number: int) -> None:
        """Does nothing to a replica that is restarting already."""
        first = self._mesh.processes_of_replica(number)[0]
        if first.state is ProcessState.UP:
            self._mesh.send([first.index], {"k": "restart"})
            self._lose(number, self._failure(number, "restarted on request"))
            self._router.interruptions.dismiss(self._mesh.processes_of_replica(number))

    def _is_ending(self) -> bool:
        """Calls then raise the run's exit code instead of the failure of one replica."""
        run = self.run
        if run.stop or self._mesh.stopping:
            return True
        has_ended = all(replica.state in FINAL for replica in run.replicas)
        return not run.training_is_finished and (
            has_ended or bool(why_run_must_end(time.time(), run, self._mesh.policy))
        )

    def _is_out(self, replica: Replica) -> bool:
        """While others train, a replica without nodes may still get some. Later, its calls would wait forever."""
        if not replica.is_stranded:
            return replica.state in FINAL
        training = {self._mesh.rank_of(self._mesh.processes[index])[0] for index in self.unfinished}
        others = (self.run.replicas[number] for number in training)
        return all(other.is_stranded or other.state in FINAL for other in others)

    # Changes of state.

    def _outdate(self, number: int, attempt: int) -> None:
        self._outdated[number] = max(attempt, self._outdated.get(number, 0))

    def _bring_up(self, number: int, nodes: list[_Node]) -> None:
        mesh = self._mesh
        attempt = nodes[0].attempt
        if number in self._serving:
            self._lose(number, self._failure(number, "its replica was restarted"))
        self._serving[number] = attempt
        self._absences[number] = Absences()
        self._outdate(number, attempt)
        for slot, node in zip(mesh.slots_of_replica(number), nodes, strict=True):
            if slot.peer != node.peer:  # it keeps the calls that its relay has not acknowledged
                self._relays.pop(slot.peer, None)
            slot.peer = node.peer
            for process, pid in zip(mesh.processes_of(slot), node.pids, strict=True):
                mesh.failed.pop(process.index, None)
                process.incarnation = attempt - 1
                process.pid = pid
                process.failure = None
                process.state = ProcessState.UP
        for process in mesh.processes_of_replica(number):
            self._router.on_up(process)

    def _suspend(self, number: int, failure: MeshFailure) -> None:
        """Makes later calls wait. Those in flight fail once the controller has named the cause."""
        lost = [process for process in self._mesh.processes_of_replica(number) if process.state is ProcessState.UP]
        for process in lost:
            process.failure = failure
            process.state = ProcessState.RECOVERING
            process.pid = 0
            self._router.gate.on_lost(process)
        if lost:
            self._mesh.generation += 1
            self._mesh.send(range(self._mesh.extent.size), {"k": "lost", "indices": [each.index for each in lost]})

    def _lose(self, number: int, failure: MeshFailure) -> None:
        self._suspend(number, failure)
        del self._serving[number]
        for process in self._mesh.processes_of_replica(number):
            self._set_failure(process, failure, self.run.replicas[number])
            self._router.on_lost(process, failure, process.error)

    def _give_up(self, replica: Replica) -> None:
        processes = self._mesh.processes_of_replica(replica.id)
        if replica.id in self._serving or processes[0].state in TERMINAL_STATES:
            return
        failure = self._describe_end(replica)
        was_needed = replica.reason_code is not Reason.PEERS_FINISHED
        for process in processes:
            self._set_failure(process, failure, replica)
            if was_needed:
                self._mesh.failed[process.index] = failure
            process.state = ProcessState.FAILED if was_needed else ProcessState.HANDLED
        for process in processes:
            self._router.abandon(process)
        if was_needed:
            self.on_given_up(failure)

    # Descriptions.

    def _set_failure(self, process: MeshProcess, failure: MeshFailure, replica: Replica) -> None:
        process.failure = failure
        process.error = TrainingFinished if replica.reason_code is Reason.PEERS_FINISHED else SupervisionError

    def _describe(self, replica: Replica, code: int | None) -> MeshFailure:
        known = replica.failure
        assert known is not None
        if known.rank is not None or known.hung:
            exit_status = {"signal": -code} if code and code < 0 else {"code": code}
            return self._failure(replica.id, known.what, known.rank or 0, **exit_status)
        host = known.lost_node or known.host
        index = replica.hosts.index(host) if host in replica.hosts else 0
        return self._failure(replica.id, known.what, index * replica.ranks_per_host, kind="host")

    def _describe_end(self, replica: Replica) -> MeshFailure:
        cause = "its replica has ended after its training" if replica.has_finished else replica.why
        return self._failure(replica.id, cause)

    def _failure(self, number: int, cause: str, rank: int = 0, **details: Any) -> MeshFailure:
        """The first of its points is that of `rank`."""
        mesh = self._mesh
        processes = mesh.processes_of_replica(number)
        first = processes.pop(rank)
        points = tuple(mesh.extent.point(process.index) for process in (first, *processes))
        log = str(mesh.paths.rank_log(number, first.incarnation + 1, rank))
        host = mesh.slot_of(first).host
        return MeshFailure(mesh.name, points, host, cause, incarnation=first.incarnation, log=log, **details)
