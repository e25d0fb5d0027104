"""Derives the states of a training mesh's processes from its run's events and its relays' messages.

The controller decides what restarts. The client only needs to know whether to send a call, queue it or fail it.
A replica's processes come up together and fail together, so a call reaches either all of an attempt or none of it.

News comes from two sources, and either may be ahead of the other:

- Each node's relay (relay.py) says that its workers are "up", or that a worker is "gone". It does not know why.
- The run's event log says why an attempt has ended and whether another follows, even if a node has died with its relay.

    News                                Method          Processes           Calls
    all relays announce a new attempt   _bring_up       UP                  are sent, beginning with the queued calls
    a relay reports a worker's exit     _suspend        RECOVERING          are queued; calls in flight stay open
    the log ends the attempt            _fail_attempt   RECOVERING          are queued; calls in flight fail
    the log shows that none follows     _give_up        FAILED or HANDLED   all fail

A *slot* is a node's position in the mesh, a *peer* is the socket identity of its relay, and an *index* numbers a
process within the mesh. Attempts count from 1, and a process's incarnations from 0. In a message's header, "k" is its
kind, "i" the number of a call, and "rs" a batch of the workers' messages. Runs only on the mesh's event loop.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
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
from slurm_ft.mesh.transport.delivery import Delivery
from slurm_ft.mesh.transport.framing import Header
from slurm_ft.mesh.transport.sockets import ClientSocket
from slurm_ft.run_folder.paths import RunPaths

HAS_WORKERS = RANKS_RUN | {State.FINISHED}
"""The states in which a replica has processes. They still answer calls after their training has finished."""


class _Announcement(NamedTuple):
    """A relay's message that all workers of an attempt are up on its node. Announcements sort by attempt."""

    attempt: int
    peer: bytes
    pids: list[int]


class _Block(NamedTuple):
    """An `as_rank` block: the number of its call, and its position in that call, counting from 1."""

    call: int
    position: int


class Absences:
    """Finds a rank that has raised on its way to an `as_rank` block that its peers have entered.

    They would wait for it until torch's timeout, and so would the call that holds its error. This follows the processes
    of one replica, by their indices, in one attempt.
    """

    def __init__(self) -> None:
        self._last_blocks: dict[int, _Block] = {}
        self._inside: set[int] = set()
        self._errors: dict[int, tuple[Header, _Block]] = {}
        """The last error of each process, and the first block that it has missed."""

    def on_entered(self, index: int, call: int) -> None:
        self._last_blocks[index] = self._next_block(index, call)
        self._inside.add(index)

    def on_left(self, index: int) -> None:
        self._inside.discard(index)

    def on_error(self, index: int, error: Header) -> None:
        self._errors[index] = error, self._next_block(index, call=error["i"])

    def pop(self) -> tuple[int, Header] | None:
        """Returns a process for which another waits, and its error. If there is one, forgets all errors."""
        open_blocks = {self._last_blocks[peer] for peer in self._inside}
        for index, (error, missed) in self._errors.items():
            if any(block.call == missed.call and block.position >= missed.position for block in open_blocks):
                self._errors.clear()
                return index, error
        return None

    def _next_block(self, index: int, call: int) -> _Block:
        """Returns the block that a process would enter next during a call."""
        last = self._last_blocks.get(index)
        if last is None or last.call != call:
            return _Block(call, 1)
        return _Block(call, last.position + 1)


@dataclass
class _Attempts:
    """What the client knows about the attempts of one replica.

    Attributes:
        serving: The attempt that has the replica's calls, from `_bring_up` until `_fail_attempt`, or else None.
        barred_through: The last attempt that has already come up or ended.
        absences: Follows the `as_rank` blocks of the attempt that has come up last.
    """

    serving: int | None = None
    barred_through: int = 0
    absences: Absences = field(default_factory=Absences)

    @property
    def is_serving(self) -> bool:
        return self.serving is not None

    def bar(self, attempt: int) -> None:
        """Keeps this attempt and earlier ones from coming up, whatever the relays have announced."""
        self.barred_through = max(attempt, self.barred_through)

    def begin(self, attempt: int) -> None:
        """Gives the replica's calls to an attempt, which cannot come up a second time."""
        self.serving = attempt
        self.absences = Absences()
        self.bar(attempt)


class ReplicaTracker:
    """Updates the process states of a mesh, and tells its router which calls to send or fail.

    Its owner reads the event log, passes each event to `observe`, and then calls `update`. `on_news` asks the owner to
    do that now. The tracker is also the mesh's `Socket`, because each message must name the attempt that it is for.

    Attributes:
        run: The state of the run.
        unfinished: The indices of the processes that have entered `as_rank`, and have not left it in any attempt since.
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
        self._relays: dict[bytes, Delivery] = {}  # by peer
        self._announced: dict[int, _Announcement] = {}  # the newest of each slot
        self._attempts = [_Attempts() for _ in range(mesh_state.replicas)]  # by replica

    # The relays.

    def send(self, peer: bytes, header: Header, parts: Sequence[bytes] = ()) -> None:
        """Sends a message to a relay, which drops it if a later attempt has started meanwhile."""
        replica = self._mesh.replica_of_slot(self._mesh.slot_of_peer(peer))
        attempt = self._attempts[replica].serving
        assert attempt is not None  # messages go only to processes that are up
        self._relays[peer].send({**header, "attempt": attempt}, parts)

    def close(self) -> None:
        self._socket.close()

    def _from_relay(self, peer: bytes, header: Header, parts: list[bytes]) -> None:
        """Handles each message of a relay once and in order, and answers its heartbeats."""
        if peer not in self._relays:
            self._relays[peer] = Delivery(partial(self._socket.send, peer))
        if header["k"] == "beat":
            self._relays[peer].beat()
        if not self._relays[peer].accepts(header):
            return
        slot = self._mesh.slot_of_peer(peer)
        if header["k"] == "up":
            self._record_announcement(slot, _Announcement(header["attempt"], peer, header["pids"]))
            self._on_news()
        elif header["k"] == "gone":
            self._on_worker_exit(self._mesh.process_at(slot, header["local"]), header["attempt"])
            self._on_news()
        elif peer == slot.peer:  # otherwise the relay has been replaced
            for result, payload in zip(header["rs"], parts, strict=True):
                self._from_worker(slot, result, payload)

    def _record_announcement(self, slot: MeshSlot, announcement: _Announcement) -> None:
        """Keeps a slot's newest announcement. That of a replaced relay may arrive after its successor's."""
        known = self._announced.get(slot.number)
        if known is None or announcement >= known:
            self._announced[slot.number] = announcement

    def _on_worker_exit(self, process: MeshProcess, attempt: int) -> None:
        """Stops sending calls to the attempt of a worker that has exited."""
        replica_id, rank = self._mesh.rank_of(process)
        attempts = self._attempts[replica_id]
        attempts.bar(attempt)
        if attempt == attempts.serving and not self._mesh.stopping:
            self._suspend(replica_id, self._new_failure(replica_id, "it has exited", rank))

    def _from_worker(self, slot: MeshSlot, header: Header, payload: bytes) -> None:
        """Records that a worker has entered or left `as_rank`, or passes its other messages to the router."""
        process = self._mesh.process_at(slot, header["local"])
        index = process.index
        attempts = self._attempts[self._mesh.replica_of_slot(slot)]
        absences = attempts.absences
        if header["k"] == "entered":
            self.unfinished.add(index)
            if attempts.is_serving:  # the news of its failure can be faster
                self._router.interruptions.on_entered(process, header["i"])
            absences.on_entered(index, header["i"])
            self._restart_if_rank_is_absent(absences)
        elif header["k"] == "left":
            self.unfinished.discard(index)
            self._router.interruptions.on_left(index)
            absences.on_left(index)
        else:
            if "error" in header:
                absences.on_error(index, header)
                self._restart_if_rank_is_absent(absences)
            self._router.on_result(slot, header, payload)

    def _restart_if_rank_is_absent(self, absences: Absences) -> None:
        """Has a replica restarted if a rank has raised before an `as_rank` block in which its peers wait.

        The rank's error becomes a failure of its replica, as it would under torchrun.
        """
        if (absent := absences.pop()) is None:
            return
        index, error = absent
        replica_id, rank = self._mesh.rank_of(self._mesh.processes[index])
        what = f"rank {rank} raised before as_rank(), where its peers wait: {error['error']}"
        self._mesh.send([index], {"k": "restart", "error": {"rank": rank, "what": what, "traceback": error["trace"]}})
        self._suspend(replica_id, self._new_failure(replica_id, what, rank))

    # The run.

    def observe(self, event: Event) -> None:
        """Applies an event to `run`. If the event ends an attempt, also updates that replica's processes and calls."""
        before = self.run.replica_of(event)
        self.run = observe(self.run, event)
        replica = self.run.replica_of(event)
        if before is None or replica is None:
            return
        if before.state in HAS_WORKERS and replica.state not in HAS_WORKERS:
            self._on_attempt_ended(before, replica, event)

    def _on_attempt_ended(self, before: Replica, replica: Replica, event: Event) -> None:
        """Fails the attempt's calls, and reports its failure. `before` is the replica as it was before the event."""
        attempts = self._attempts[replica.id]
        attempts.bar(before.attempt)
        awaits_program = bool(self.run.roles and self.run.save)  # a Monarch program must save without this replica
        run_ends_by_itself = bool(self.run.stop) and not awaits_program
        if run_ends_by_itself or self._mesh.stopping:  # the calls fail when the run has ended
            return
        has_failed = replica.failures > before.failures
        failure = self._describe_failure(replica, event.data.get("code")) if has_failed else self._describe_end(replica)
        if attempts.serving == before.attempt:
            self._fail_attempt(replica.id, failure)
        if has_failed and not event.data.get("requested"):
            self.on_failure(failure)

    def update(self) -> None:
        """Brings up each replica whose relays all announce a new attempt, and gives up replicas that cannot return.

        An attempt may come up before its start has been read from the event log.
        """
        for replica in self.run.replicas:
            slots = self._mesh.slots_of_replica(replica.id)
            for slot, host in zip(slots, replica.hosts, strict=True):
                slot.host = host
            announcements = self._announcements_of_new_attempt(replica.id)
            if announcements is not None:
                self._bring_up(replica.id, announcements)
            elif self._is_out_for_good(replica) and not self._run_is_ending():
                self._give_up(replica)

    def _announcements_of_new_attempt(self, replica_id: int) -> list[_Announcement] | None:
        """Returns one announcement for each slot of a replica, or None unless all name the same new attempt."""
        slots = self._mesh.slots_of_replica(replica_id)
        if any(slot.number not in self._announced for slot in slots):
            return None
        announcements = [self._announced[slot.number] for slot in slots]
        attempt = announcements[0].attempt
        is_new = attempt > self._attempts[replica_id].barred_through
        if is_new and all(each.attempt == attempt for each in announcements):
            return announcements
        return None

    def restart(self, replica_id: int) -> None:
        """Requests a restart of a replica through its first agent, and fails its calls in flight.

        Does nothing unless the replica is up.
        """
        first = self._mesh.processes_of_replica(replica_id)[0]
        if first.state is ProcessState.UP:
            self._mesh.send([first.index], {"k": "restart"})
            self._fail_attempt(replica_id, self._new_failure(replica_id, "restarted on request"))
            self._router.interruptions.dismiss(self._mesh.processes_of_replica(replica_id))

    def _run_is_ending(self) -> bool:
        """Returns whether the whole run is stopping or has to stop.

        Calls then raise the run's exit code instead of the failure of one replica.
        """
        run = self.run
        if run.stop or self._mesh.stopping:
            return True
        if run.training_is_finished:  # the finished replicas go on answering calls
            return False
        has_ended = all(replica.state in FINAL for replica in run.replicas)
        return has_ended or bool(why_run_must_end(time.time(), run, self._mesh.policy))

    def _is_out_for_good(self, replica: Replica) -> bool:
        """Returns whether calls should stop waiting for another attempt of the replica.

        A stranded replica lacks nodes, and may still get some while others train. Later, its calls would wait forever.
        """
        if not replica.is_stranded:
            return replica.state in FINAL
        training = {self._mesh.rank_of(self._mesh.processes[index])[0] for index in self.unfinished}
        others = (self.run.replicas[replica_id] for replica_id in training)
        return all(other.is_stranded or other.state in FINAL for other in others)

    # Changes of state.

    def _bring_up(self, replica_id: int, announcements: list[_Announcement]) -> None:
        """Marks the processes of a new attempt as up. The router creates their actors and sends their queued calls."""
        mesh = self._mesh
        attempt = announcements[0].attempt
        attempts = self._attempts[replica_id]
        if attempts.is_serving:  # the end of the previous attempt has not been read yet
            self._fail_attempt(replica_id, self._new_failure(replica_id, "its replica was restarted"))
        attempts.begin(attempt)
        for slot, announcement in zip(mesh.slots_of_replica(replica_id), announcements, strict=True):
            if slot.peer != announcement.peer:  # free the calls that the replaced relay has not acknowledged
                self._relays.pop(slot.peer, None)
            slot.peer = announcement.peer
            for process, pid in zip(mesh.processes_of(slot), announcement.pids, strict=True):
                mesh.failed.pop(process.index, None)
                process.incarnation = attempt - 1
                process.pid = pid
                process.failure = None
                process.state = ProcessState.UP
        for process in mesh.processes_of_replica(replica_id):
            self._router.on_up(process)

    def _suspend(self, replica_id: int, failure: MeshFailure) -> None:
        """Makes later calls to a replica wait, and tells the other replicas' workers of the loss.

        Calls in flight stay open, so that `_fail_attempt` can give them the cause that the controller names.
        """
        lost = [process for process in self._mesh.processes_of_replica(replica_id) if process.state is ProcessState.UP]
        for process in lost:
            process.failure = failure
            process.state = ProcessState.RECOVERING
            process.pid = 0
            self._router.gate.on_lost(process)
        if lost:
            self._mesh.generation += 1
            self._mesh.send(range(self._mesh.extent.size), {"k": "lost", "indices": [each.index for each in lost]})

    def _fail_attempt(self, replica_id: int, failure: MeshFailure) -> None:
        """Suspends a replica, and fails its calls in flight. Queued calls wait for the next attempt."""
        self._suspend(replica_id, failure)
        self._attempts[replica_id].serving = None
        for process in self._mesh.processes_of_replica(replica_id):
            self._set_failure(process, failure, self.run.replicas[replica_id])
            self._router.on_lost(process, failure, process.error)

    def _give_up(self, replica: Replica) -> None:
        """Fails the queued and future calls of a replica that will not be restarted.

        It is no failure of the mesh if the replica's peers have finished the training without it.
        """
        processes = self._mesh.processes_of_replica(replica.id)
        if self._attempts[replica.id].is_serving or processes[0].state in TERMINAL_STATES:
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
        """Sets the cause and the class of the error with which the process's calls fail."""
        process.failure = failure
        process.error = TrainingFinished if replica.reason_code is Reason.PEERS_FINISHED else SupervisionError

    def _describe_failure(self, replica: Replica, code: int | None) -> MeshFailure:
        """Converts the controller's record of a failure. `code` is the rank's exit code, or -N for signal N.

        A hang without a known rank is attributed to rank 0, and the failure of a node to that node's first rank.
        """
        known = replica.failure
        assert known is not None
        if known.rank is not None or known.hung:
            exit_status = {"signal": -code} if code and code < 0 else {"code": code}
            return self._new_failure(replica.id, known.what, known.rank or 0, **exit_status)
        host = known.lost_node or known.host
        position = replica.hosts.index(host) if host in replica.hosts else 0
        return self._new_failure(replica.id, known.what, position * replica.ranks_per_host, kind="host")

    def _describe_end(self, replica: Replica) -> MeshFailure:
        """Returns the failure that calls get from a replica that has been stopped or given up."""
        cause = "its replica has ended after its training" if replica.has_finished else replica.why
        return self._new_failure(replica.id, cause)

    def _new_failure(self, replica_id: int, cause: str, rank: int = 0, **details: Any) -> MeshFailure:
        """Returns a failure of all processes of a replica. Its first point, its host and its log belong to `rank`."""
        mesh = self._mesh
        processes = mesh.processes_of_replica(replica_id)
        first = processes.pop(rank)
        points = tuple(mesh.extent.point(process.index) for process in (first, *processes))
        log = str(mesh.paths.rank_log(replica_id, first.incarnation + 1, rank))
        host = mesh.slot_of(first).host
        return MeshFailure(mesh.name, points, host, cause, incarnation=first.incarnation, log=log, **details)
