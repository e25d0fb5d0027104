"""Routes calls to the processes of a mesh and collects their responses. Runs only on the mesh's event loop.

A call to a process that is starting or restarting is queued until the process is up or the call times out. The wait is
always bounded, because each restart has a timeout and the restart budget limits their number.

In a message's header, "k" is its kind, "i" the number of its call, and "a" the number of its actor.
"""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Iterable
from dataclasses import dataclass, field

from slurm_ft.errors import UsageError
from slurm_ft.mesh.calls.call import Call, Response
from slurm_ft.mesh.calls.gate import CallRequest, Gate, HookRun, Restorable
from slurm_ft.mesh.calls.interruptions import Interruptions
from slurm_ft.mesh.calls.state import TERMINAL_STATES, LossError, MeshProcess, MeshSlot, MeshState, ProcessState
from slurm_ft.mesh.errors import CallTimeout, MeshFailure, SupervisionError
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.transport.framing import Header
from slurm_ft.mesh.values import log

PICKLED_NONE = b"\x80\x05N."


def _actor_stopped_response(header: Header) -> Response:
    """Returns the error response that a worker would send for a call to a stopped actor."""
    error = UsageError(f"the actor of {header['what']} was stopped")
    return Response(pickle.dumps(error), {"error": f"UsageError: {error.message}", "trace": ""})


@dataclass(frozen=True)
class ActorRecord:
    """The spawn message of an actor, kept to create the actor again in restarted processes."""

    number: int
    header: Header
    payload: bytes
    spawn_call: Call
    failed: set[int] = field(default_factory=set)
    """The processes in which its constructor has raised at the first spawn."""


@dataclass
class Rendezvous:
    """A barrier among the processes of one call. One process supplies a value that all of them receive."""

    members: set[int]
    joined: set[int] = field(default_factory=set)
    value: str | None = None


class CallRouter:
    """Tracks the calls, actors and rendezvous of one mesh."""

    def __init__(self, mesh_state: MeshState) -> None:
        self._state = mesh_state
        self._calls: dict[int, Call] = {}
        self._actors: dict[int, ActorRecord] = {}
        self._rendezvous: dict[str, Rendezvous] = {}
        self._startup_waiters: list[Call] = []
        self.gate = Gate(mesh_state, self._send_request)
        self.interruptions = Interruptions()

    def submit(
        self,
        call: Call,
        header: Header,
        payload: bytes,
        timeout: float | None,
        wait: bool,
        hook_run: HookRun | None = None,
    ) -> None:
        """Sends a call to the processes that are up.

        Queues it for the processes that are starting and, with `wait`, for the processes that are restarting.
        """
        if not self._register_or_fail(call):
            return
        number = header.get("a")
        if number is not None and number not in self._actors:
            for index in call.indices:
                call.add_response(index, _actor_stopped_response(header))
            return
        if timeout is not None:
            call.cancel_timer = asyncio.get_running_loop().call_later(timeout, self._on_timeout, call, timeout).cancel
        if self.gate.is_needed or hook_run:
            self.gate.submit(CallRequest(call, call.indices, header, payload, wait, hook_run))
        else:
            self._distribute(call, call.indices, header, payload, wait)
        call.complete_if_ready()

    def broadcast(self, region: Region, header: Header, payload: bytes, hook_run: HookRun | None = None) -> None:
        """Sends a call without tracking responses."""
        if self._state.stopping:
            return
        if self.gate.is_needed or hook_run:
            self.gate.submit(CallRequest(None, list(region), header, payload, True, hook_run))
        else:
            self._distribute(None, region, header, payload, wait=True)

    def spawn(self, record: ActorRecord, restorable: Restorable | None = None) -> None:
        """Creates an actor in its processes, now and after each restart."""
        self._actors[record.number] = record
        if restorable:
            self.gate.actors[record.number] = restorable
        if not self._register_or_fail(record.spawn_call):
            return
        states = {index: self._state.processes[index].state for index in record.spawn_call.indices}
        up = [index for index, state in states.items() if state is ProcessState.UP]
        self._distribute(record.spawn_call, up, record.header, record.payload, wait=True)
        for index, state in states.items():
            if state in TERMINAL_STATES:
                self._give_up_call(record.spawn_call, index)
                self.gate.on_lost(self._state.processes[index])
        record.spawn_call.complete_if_ready()

    def drop(self, number: int) -> None:
        """Deletes an actor from its processes and fails the calls that are queued for it."""
        record = self._actors.pop(number, None)
        self.gate.drop(number)
        if record is not None and not self._state.stopping:
            self._state.send(record.spawn_call.indices, {"k": "drop", "i": 0, "a": number}, [b""])
            for process in [self._state.processes[index] for index in record.spawn_call.indices]:
                if process.state is not ProcessState.UP:
                    self._fail_queued_calls(process, record)

    def _fail_queued_calls(self, process: MeshProcess, record: ActorRecord) -> None:
        """Fails the spawn and the queued calls of an actor that will never be created in this process."""
        waiting = process.queue
        process.queue = []
        for call, header, payload in [(record.spawn_call, record.header, b""), *waiting]:
            if header.get("a") != record.number:
                process.queue.append((call, header, payload))
            elif call is not None:
                call.add_response(process.index, _actor_stopped_response(header))

    def cancel(self, call: Call) -> None:
        """Forwards the cancellation of a call's future to the workers."""
        if call.cancelled:
            return
        call.cancelled = True
        call.raw.set_running_or_notify_cancel()
        if call.cancel_timer is not None:
            call.cancel_timer()
        waiting = list(call.waiting)
        call.waiting.clear()
        self._cancel_remote(call, waiting)

    def wait_up(self, call: Call) -> None:
        """Completes `call` when all its processes are up or have failed permanently."""
        if not self._register_or_fail(call):
            return
        for index in call.indices:
            state = self._state.processes[index].state
            if state is ProcessState.UP:
                call.add_response(index, Response(PICKLED_NONE))
            elif state in TERMINAL_STATES:
                self._give_up_call(call, index)
        if not call.done:
            self._startup_waiters.append(call)

    # Process events.

    def on_up(self, process: MeshProcess) -> None:
        """Creates the actors in a process that has just started, then sends its queued calls."""
        for record in self._actors.values():
            if process.index in record.spawn_call.ranks:
                self._create_actor(record, process.index)
        queue = process.queue
        process.queue = []
        for call, header, payload in queue:
            if call is None or process.index in call.waiting:
                self._distribute(call, [process.index], header, payload, wait=True)
        for call in self._startup_waiters:
            call.add_response(process.index, Response(PICKLED_NONE))
        self._startup_waiters = [call for call in self._startup_waiters if not call.done]
        self.gate.update_soon()

    def _create_actor(self, record: ActorRecord, index: int) -> None:
        """Sends an actor's spawn message to a process that has just started."""
        if index in record.spawn_call.waiting:
            self._distribute(record.spawn_call, [index], record.header, record.payload, wait=True)
            return
        # The spawn call takes one response per process. Re-creating the actor later needs none.
        # If that fails, so does the process, unless the actor never worked: it would take the others with it.
        header = {**record.header, "quiet": True, "vital": index not in record.failed}
        self._distribute(None, [index], header, record.payload, wait=True)

    def on_lost(self, process: MeshProcess, failure: MeshFailure, error: LossError = SupervisionError) -> None:
        """Fails the calls in flight to a failed process. Queued calls wait for its replacement."""
        self.interruptions.on_lost(process, failure.cause)
        self.gate.on_lost(process)
        sent = process.sent
        process.sent = {}
        for call in sent.values():
            call.fail(process.index, error(call.point(process.index), failure))
            self._fail_rendezvous(call, process.index, failure)

    def abandon(self, process: MeshProcess) -> None:
        """Resolves every call that still waits for a process that will not be restarted."""
        sent = process.sent
        process.sent = {}
        process.queue = []
        for call in [*sent.values(), *self._calls.values()]:
            if process.index in call.waiting:
                self._give_up_call(call, process.index)
        self.gate.on_lost(process)

    def on_result(self, slot: MeshSlot, header: Header, payload: bytes) -> None:
        """Handles a worker's response to a call, or its request to join a rendezvous."""
        index = slot.number * self._state.per_host + header["local"]
        if header["k"] == "meet":
            self._join_rendezvous(index, header)
            return
        call = self._state.processes[index].sent.pop(header["i"], None)
        remote_error = header if "error" in header else None
        if remote_error is not None and header["i"] in self._actors:  # an actor has the number of its spawn call
            self._on_spawn_failed(self._actors[header["i"]], index, remote_error["error"])
        if call is not None:
            if remote_error is None:
                self.interruptions.on_success(index)
            else:
                self.interruptions.on_error(index, call, remote_error["error"])
            call.add_response(index, Response(payload, remote_error, slot.host))
        elif remote_error is not None and remote_error.get("quiet"):
            log.error("mesh %s: at %s: %s", self._state.name, self._state.extent.point(index), remote_error["error"])

    def _on_spawn_failed(self, record: ActorRecord, index: int, error: str) -> None:
        if not record.failed:  # the program need not look at `initialized`
            what = f"{record.spawn_call.description} at {self._state.extent.point(index)}"
            log.error("mesh %s: cannot create %s: %s", self._state.name, what, error)
        record.failed.add(index)

    def fail_all(self) -> None:
        """Fails all outstanding calls because the mesh has stopped."""
        for number in self._actors:
            self.gate.drop(number)
        for call in list(self._calls.values()):
            self._fail_stopped(call)

    def _fail_stopped(self, call: Call) -> None:
        mesh_state = self._state
        for index in list(call.waiting):
            host = mesh_state.slot_of(mesh_state.processes[index]).host
            failure = MeshFailure(mesh_state.name, (mesh_state.extent.point(index),), host, "the mesh was stopped")
            self.interruptions.on_error(index, call, failure.cause)
            call.fail(index, SupervisionError(call.point(index), failure))

    # Helpers.

    def _register_or_fail(self, call: Call) -> bool:
        """Tracks a call until it completes, or fails it if the mesh is stopping.

        Returns False if the call has failed or was already canceled.
        """
        if self._state.stopping:
            self._fail_stopped(call)
            return False
        number = call.number  # capturing `call` would create a cycle that keeps its payloads alive
        self._calls[number] = call
        call.raw.add_done_callback(lambda _: self._calls.pop(number, None))
        return not call.done

    def _send_request(self, request: CallRequest) -> None:
        """Sends a call that the gate has released.

        Meanwhile, its actor may have been stopped, or some of its processes given up.
        """
        call, indices, header, payload, wait, _ = request
        indices = [index for index in indices if call is None or index in call.waiting]
        if "a" not in header or header["a"] in self._actors:
            self._distribute(call, indices, header, payload, wait)
        elif call is not None:
            for index in indices:
                call.add_response(index, _actor_stopped_response(header))

    def _distribute(
        self, call: Call | None, indices: Iterable[int], header: Header, payload: bytes, wait: bool
    ) -> None:
        """Sends, queues or gives up a call for each process, by its state. Without `call`, no response is awaited."""
        indices = list(indices)
        for index in indices:
            process = self._state.processes[index]
            waits_for_restart = process.state is ProcessState.RECOVERING and wait
            if process.state is ProcessState.UP:
                if call is not None:
                    process.sent[call.number] = call
            elif process.state is ProcessState.STARTING or waits_for_restart:
                process.queue.append((call, header, payload))
            elif call is not None:
                self._give_up_call(call, index)
        self._state.send(indices, header, [payload])

    def _give_up_call(self, call: Call, index: int) -> None:
        """Fails a call at one process with that process's failure, or skips a process that the mesh has removed."""
        process = self._state.processes[index]
        if process.failure is not None:
            self._fail_rendezvous(call, index, process.failure)
        if process.state is ProcessState.REMOVED:
            call.skip(index)
            return
        failure = process.failure
        assert failure is not None
        self.interruptions.on_error(index, call, failure.cause)
        call.fail(index, process.error(call.point(index), failure))

    def _on_timeout(self, call: Call, seconds: float) -> None:
        waiting = list(call.waiting)
        for index in waiting:
            self.interruptions.on_error(index, call, f"{call.description} timed out after {seconds:g} s")
        self._cancel_remote(call, waiting)
        for index in waiting:
            call.fail(index, CallTimeout(call.description, call.point(index), seconds))

    def _cancel_remote(self, call: Call, indices: list[int]) -> None:
        """Removes a call from these processes' queues, and cancels it in the workers that have been sent it."""
        sent = []
        for index in indices:
            process = self._state.processes[index]
            process.queue = [item for item in process.queue if item[0] is not call]
            if process.sent.pop(call.number, None) is not None:
                sent.append(index)
                self.interruptions.on_cancelled(index, call)
        self._state.send(sent, {"k": "cancel", "i": call.number})

    # Rendezvous. On the wire, "meet" joins a rendezvous and "met" carries its result.

    def _join_rendezvous(self, index: int, header: Header) -> None:
        """Adds a process to a rendezvous. Once all have joined, sends the value to each of them."""
        call = self._calls.get(header["i"])
        key = header["key"]
        members = set(header["of"])
        if call is None:
            error = "the call has already completed or was canceled"
            self._state.send([index], {"k": "met", "key": key, "error": error})
            return
        for member in members:
            if member in call.lost:
                self._state.send([index], {"k": "met", "key": key, "error": call.lost[member].report()})
                return
        if key not in self._rendezvous:
            self._rendezvous[key] = Rendezvous(members)
            call.raw.add_done_callback(lambda _: self._rendezvous.pop(key, None))
        rendezvous = self._rendezvous[key]
        rendezvous.joined.add(index)
        if header["v"] is not None:
            rendezvous.value = header["v"]
        if rendezvous.joined >= members and rendezvous.value is not None:
            self._state.send(members, {"k": "met", "key": key, "v": rendezvous.value})

    def _fail_rendezvous(self, call: Call, index: int, failure: MeshFailure) -> None:
        call.lost[index] = failure
        for key, rendezvous in list(self._rendezvous.items()):  # copy: a user thread may cancel a call meanwhile
            if key.startswith(f"{call.number}/") and index in rendezvous.members:
                self._state.send(rendezvous.joined, {"k": "met", "key": key, "error": failure.report()})
