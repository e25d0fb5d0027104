"""Calls on their way: to the processes that are up, to those that will be, and back.

A call to a process that is starting or being repaired waits for it, at most as long as the call's time-out
allows. No wait is without an end: a repair is bounded by its own time-out, and repairs by their budgets.
Used in the mesh's loop only.
"""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Iterable
from dataclasses import dataclass, field

from slurm_ft.errors import UsageError
from slurm_ft.mesh.call import Call, ProcessAnswer
from slurm_ft.mesh.errors import CallTimeout, MeshFailure, SupervisionError
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.framing import Header
from slurm_ft.mesh.state import GIVEN_UP, Crew, MeshProcess, MeshSlot, ProcessState
from slurm_ft.mesh.values import log

NONE = b"\x80\x05N."
"""None, pickled."""


def _was_stopped(header: Header) -> ProcessAnswer:
    """What a process answers that knows no such actor."""
    error = UsageError(f"the actor of {header['what']} was stopped")
    return ProcessAnswer(pickle.dumps(error), {"error": f"UsageError: {error.message}", "trace": ""})


@dataclass(frozen=True)
class ActorRecord:
    """An actor of the mesh, as it is made anew in a process that was repaired."""

    number: int
    header: Header
    payload: bytes
    made: Call


@dataclass
class Meeting:
    """Processes of one call that wait for each other, and the value that one of them brings."""

    wanted: set[int]
    here: set[int] = field(default_factory=set)
    value: str | None = None


class Switchboard:
    """The calls, actors and meetings of one mesh."""

    def __init__(self, crew: Crew) -> None:
        self._crew = crew
        self._calls: dict[int, Call] = {}
        self._actors: dict[int, ActorRecord] = {}
        self._meetings: dict[str, Meeting] = {}
        self._started: list[Call] = []

    def submit(self, call: Call, header: Header, payload: bytes, timeout: float | None, wait: bool) -> None:
        """Send a call to all its places that are up; the others get it when they are, if `wait`."""
        if not self._remember(call):
            return
        number = header.get("a")
        if number is not None and number not in self._actors:
            for index in call.points:
                call.answer(index, _was_stopped(header))
            return
        if timeout is not None:
            call.timer = asyncio.get_running_loop().call_later(timeout, self._timed_out, call, timeout).cancel
        self._distribute(call, call.points, header, payload, wait)
        call.settle()

    def broadcast(self, region: Region, header: Header, payload: bytes) -> None:
        """Send without waiting for answers."""
        if self._crew.stopping:
            return
        self._distribute(None, region, header, payload, True)

    def spawn(self, record: ActorRecord) -> None:
        """Make an actor in its places, now and after each repair."""
        self._actors[record.number] = record
        if not self._remember(record.made):
            return
        states = {index: self._crew.processes[index].state for index in record.made.points}
        up = [index for index, state in states.items() if state is ProcessState.UP]
        self._distribute(record.made, up, record.header, record.payload, True)
        for index, state in states.items():
            if state in GIVEN_UP:
                self._give_up_call(record.made, index)
        record.made.settle()

    def drop(self, number: int) -> None:
        """Forget an actor here and in its processes."""
        record = self._actors.pop(number, None)
        if record is not None and not self._crew.stopping:
            self._crew.send(record.made.points, {"k": "drop", "i": 0, "a": number}, [b""])
            for process in [self._crew.processes[index] for index in record.made.points]:
                if process.state is not ProcessState.UP:  # it will never hear of the actor
                    waiting, process.queue = process.queue, []
                    for item in [(record.made, record.header, b""), *waiting]:
                        call, header, _ = item
                        if header.get("a") != number:
                            process.queue.append(item)
                        elif call is not None:
                            call.answer(process.index, _was_stopped(header))

    def cancel(self, call: Call) -> None:
        """The future was cancelled: have the processes stop too."""
        if call.cancelled:
            return
        call.cancelled = True
        call.raw.set_running_or_notify_cancel()
        if call.timer is not None:
            call.timer()
        waiting = list(call.waiting)
        call.waiting.clear()
        self._cancel_remote(call, waiting)

    def wait_up(self, call: Call) -> None:
        """Answer the call when each of its places is up."""
        if not self._remember(call):
            return
        for index in call.points:
            state = self._crew.processes[index].state
            if state is ProcessState.UP:
                call.answer(index, ProcessAnswer(NONE))
            elif state in GIVEN_UP:
                self._give_up_call(call, index)
        if not call.over:
            self._started.append(call)

    # What becomes of processes.

    def up(self, process: MeshProcess) -> None:
        """A process is up: make its actors, then send what waited for it."""
        for record in self._actors.values():
            if process.index in record.made.places:
                # Who waits for the actor is answered once; a later making of it is nobody's call.
                waits = process.index in record.made.waiting
                header = record.header if waits else {**record.header, "quiet": True}
                self._distribute(record.made if waits else None, [process.index], header, record.payload, True)
        queue, process.queue = process.queue, []
        for call, header, payload in queue:
            if call is None or process.index in call.waiting:
                self._distribute(call, [process.index], header, payload, True)
        for call in self._started:
            call.answer(process.index, ProcessAnswer(NONE))
        self._started = [call for call in self._started if not call.over]

    def lost(self, process: MeshProcess, failure: MeshFailure) -> None:
        """A process is gone: tell the calls that it had. Those that it was still to get wait on."""
        sent, process.sent = process.sent, {}
        for call in sent.values():
            call.fail(process.index, SupervisionError(call.point(process.index), failure))
            self._end_meetings(call, process.index, failure)

    def let_go(self, process: MeshProcess) -> None:
        """Answer whoever still waits for a process that does not come back."""
        sent, process.sent, process.queue = process.sent, {}, []
        for call in [*sent.values(), *self._calls.values()]:
            if process.index in call.waiting:
                self._give_up_call(call, process.index)

    def result(self, slot: MeshSlot, header: Header, payload: bytes) -> None:
        index = slot.number * self._crew.per_host + header["local"]
        if header["k"] == "meet":
            self._meet(index, header)
            return
        call = self._crew.processes[index].sent.pop(header["i"], None)
        refusal = header if "error" in header else None
        if call is not None:
            call.answer(index, ProcessAnswer(payload, refusal, slot.host))
        elif refusal is not None and refusal.get("quiet"):
            log.error("mesh %s: at %s: %s", self._crew.name, self._crew.extent.point(index), refusal["error"])

    def fail_all(self) -> None:
        """The mesh has ended: so have all its calls."""
        for call in list(self._calls.values()):
            self._fail_stopped(call)

    def _fail_stopped(self, call: Call) -> None:
        crew = self._crew
        gone = MeshFailure(crew.name, (crew.extent.point(0),), crew.slots[0].host, "the mesh was stopped")
        for index in list(call.waiting):
            call.fail(index, SupervisionError(call.point(index), gone))

    # Within.

    def _remember(self, call: Call) -> bool:
        """False for a call that is over already: cancelled before it was sent, or the mesh has ended."""
        if self._crew.stopping:
            self._fail_stopped(call)
            return False
        number = call.number  # the call must not hold itself, or its bytes would stay for long
        self._calls[number] = call
        call.raw.add_done_callback(lambda _: self._calls.pop(number, None))
        return not call.over

    def _distribute(self, call: Call | None, points: Iterable[int], header: Header, payload: bytes, wait: bool) -> None:
        points = list(points)
        for index in points:
            process = self._crew.processes[index]
            if process.state is ProcessState.UP:
                if call is not None:
                    process.sent[call.number] = call
            elif process.state is ProcessState.STARTING or (process.state is ProcessState.REPAIRING and wait):
                process.queue.append((call, header, payload))
            elif call is not None:
                self._give_up_call(call, index)
        self._crew.send(points, header, [payload])

    def _give_up_call(self, call: Call, index: int) -> None:
        process = self._crew.processes[index]
        if process.failure is not None:
            self._end_meetings(call, index, process.failure)
        if process.state is ProcessState.OUT:
            call.leave_out(index)
            return
        failure = process.failure
        assert failure is not None
        call.fail(index, SupervisionError(call.point(index), failure))

    def _timed_out(self, call: Call, seconds: float) -> None:
        waiting = list(call.waiting)
        self._cancel_remote(call, waiting)
        for index in waiting:
            call.fail(index, CallTimeout(call.what, call.point(index), seconds))

    def _cancel_remote(self, call: Call, indices: list[int]) -> None:
        sent = []
        for index in indices:
            process = self._crew.processes[index]
            process.queue = [item for item in process.queue if item[0] is not call]
            if process.sent.pop(call.number, None) is not None:
                sent.append(index)
        self._crew.send(sent, {"k": "cancel", "i": call.number})

    # Meetings of the processes of one call.

    def _meet(self, index: int, header: Header) -> None:
        """One more process has come to a meeting. All hear the value when the last has come."""
        call, key, wanted = self._calls.get(header["i"]), header["key"], set(header["of"])
        lost = next((call.lost[place] for place in wanted if place in call.lost), None) if call is not None else None
        if call is None or lost is not None:
            error = lost.report() if lost is not None else "the call is over"
            self._crew.send([index], {"k": "met", "key": key, "error": error})
            return
        if key not in self._meetings:
            self._meetings[key] = Meeting(wanted)
            call.raw.add_done_callback(lambda _: self._meetings.pop(key, None))
        meeting = self._meetings[key]
        meeting.here.add(index)
        if header["v"] is not None:
            meeting.value = header["v"]
        if meeting.here >= wanted and meeting.value is not None:
            self._crew.send(wanted, {"k": "met", "key": key, "v": meeting.value})

    def _end_meetings(self, call: Call, index: int, failure: MeshFailure) -> None:
        call.lost[index] = failure
        for key, meeting in list(self._meetings.items()):  # a call may be cancelled meanwhile, in the user's thread
            if key.startswith(f"{call.number}/") and index in meeting.wanted:
                self._crew.send(meeting.here, {"k": "met", "key": key, "error": failure.report()})
