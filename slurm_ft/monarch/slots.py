"""The program's view of its worker loops. The run's controller restarts their ranks, and this module only follows."""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import itertools
import logging
import math
import re
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

from slurm_ft.errors import LaunchError, RunFailed, SlurmFTError, UsageError, without_hints
from slurm_ft.mesh.errors import SupervisionError
from slurm_ft.mesh.future import Future
from slurm_ft.mesh.process_mesh import ProcessMesh
from slurm_ft.mesh.training.training_runtime import TrainingRuntime
from slurm_ft.monarch import rank
from slurm_ft.monarch.tls import ANY_CERTIFIED_PEER

log = logging.getLogger(__name__)

ATTACH_TIMEOUT = 60.0
LAST_ATTACH_TIMEOUT = 5.0
POLL_INTERVAL = 0.02
RETRY_INTERVAL = 1.0
MAX_CAUSE_LENGTH = 300
CLOSED = "the job was closed"


class JobEnded(LaunchError):
    """The job's run is ending, as at a stop, a time limit or a preemption. `exit_code` is that of the run."""


class SlotLost(RunFailed):
    """The worker loop of a slot has failed, so its pending calls will not return."""


@dataclass
class Slot:
    """One incarnation of a Monarch worker loop. Its replacement is a new `Slot` with the same number.

    Attributes:
        number: The position of the slot in the job, starting at 0.
        incarnation: How often this position has been restarted.
        host: The node name.
        address: The Monarch address of the worker loop. Empty until it is up.
        pid: The process ID of the worker loop. 0 until it is up.
        last_seen: The `time.monotonic()` value at which its node last counted as reachable.
        up: A future that completes when the worker loop first reports its address.
        lost: A future that completes with the reason when the worker loop fails or the job is closed.
        role: The name of its mesh.
    """

    number: int
    incarnation: int
    host: str
    address: str = ""
    pid: int = 0
    last_seen: float = 0.0
    up: concurrent.futures.Future[None] = field(default_factory=concurrent.futures.Future)
    lost: concurrent.futures.Future[str] = field(default_factory=concurrent.futures.Future)
    _mesh: Any = None
    role: str = ""
    _rank: ProcessMesh | None = field(default=None, repr=False, compare=False)

    @property
    def host_mesh(self) -> Any:
        """A Monarch HostMesh of this worker loop alone, attached on first access.

        Raises:
            SlotLost: The slot was lost while attaching.
        """
        if self._mesh is None:
            from monarch.actor import attach_to_workers

            name = f"slot{self.number}i{self.incarnation}"
            self._mesh = attach_to_workers(ca=ANY_CERTIFIED_PEER, workers=[self.address], name=name)
            self.race(self._mesh.initialized, ATTACH_TIMEOUT)
        return self._mesh

    def race(self, future: Any, timeout: float | None = None) -> Any:
        """Returns the result of a Monarch future, unless this slot is lost first.

        Monarch alone takes about a minute to fail a call to a lost node.

        Args:
            future: The Monarch future of a call to this slot.
            timeout: Seconds to wait. None waits indefinitely.

        Raises:
            SlotLost: The slot was lost before the result arrived.
            TimeoutError: The timeout expired.
        """
        outcome: concurrent.futures.Future[Any] = concurrent.futures.Future()

        def wait() -> None:
            try:
                outcome.set_result(future.get())
            except BaseException as error:  # re-raised in the calling thread
                self._await_verdict(error)
                if not self.lost.done():
                    outcome.set_exception(error)

        threading.Thread(target=wait, name="slurm-ft race", daemon=True).start()
        concurrent.futures.wait([outcome, self.lost], timeout, concurrent.futures.FIRST_COMPLETED)
        if outcome.done():
            return outcome.result()
        if self.lost.done():
            raise SlotLost(f"slot {self.number} on {self.host} is lost: {self.lost.result()}")
        raise TimeoutError(f"slot {self.number} did not respond within {timeout:g} s")

    def _await_verdict(self, error: BaseException) -> None:
        """Waits until it is known whether the slot itself is lost. Monarch may fail a call before that."""
        is_of_infrastructure = type(error).__name__ == "SupervisionError"  # Monarch has no public name for it
        if not is_of_infrastructure or self._rank is None:
            return
        text = f"an actor of {self._name} has failed: {cause_of(error)}"
        while not self.lost.done():
            with contextlib.suppress(SlurmFTError):
                if self._call(rank.note_actor_failure, self.address, text).get():
                    return
            concurrent.futures.wait([self.lost], RETRY_INTERVAL)

    @property
    def _name(self) -> str:
        return f"slot {self.number} ({self.role}) on {self.host}"

    def _call(self, function: Callable[..., Any], *args: Any) -> Future[Any]:
        """Calls a function in this slot's rank. It fails with SlurmFTError if that is not up."""
        assert self._rank is not None
        return self._rank.options(wait=False).call_one(function, *args)

    def _send(self, function: Callable[..., Any], *args: Any) -> None:
        """Like `_call`, for a call that may be lost along with the slot."""
        with contextlib.suppress(SlurmFTError):
            self._call(function, *args)


def cause_of(error: BaseException | str) -> str:
    """Returns one line about a failed call. Monarch's messages have the cause at their end."""
    lines = without_hints(str(error)).strip().splitlines() or [type(error).__name__]
    return re.sub(r"\s+", " ", lines[-1].strip())[-MAX_CAUSE_LENGTH:]


def _shut_down_together(slots: list[Slot]) -> None:
    """Sends one request to all loops. One that got it later would kill the processes that their owner is stopping."""
    from monarch.actor import attach_to_workers

    try:
        hosts = attach_to_workers(ca=ANY_CERTIFIED_PEER, workers=[slot.address for slot in slots])
        hosts.initialized.get(LAST_ATTACH_TIMEOUT)
        hosts.shutdown().get(rank.STOP_GRACE)
    except Exception as error:  # Monarch's errors have no common base class
        log.debug("cannot shut the worker loops down together: %r", error)


@dataclass
class _Position:
    """One position in the job, which a new `Slot` fills after each restart.

    Attributes:
        process: The rank that runs its worker loops.
        slot: Its newest slot, which may be lost, or None before the first is up.
        why_given_up: Why the controller has given it up, or None. A node that returns can still fill it.
        lost_at_step: The program's step when its slot was lost, until a replacement has passed that step.
    """

    process: ProcessMesh
    slot: Slot | None = None
    why_given_up: str | None = None
    lost_at_step: float = -math.inf


class Slots:
    """Keeps a worker loop in each rank of `mesh`, with one thread for each. Any thread may call the methods."""

    def __init__(self, mesh: ProcessMesh) -> None:
        self.runtime = cast(TrainingRuntime, mesh._runtime)
        self._positions = [_Position(mesh.slice(replica=number)) for number in range(mesh.extent.size)]
        self._at_start: Callable[[Slot], None] = lambda slot: None
        self._step = -math.inf
        self._is_closed = False
        self._warn_once = functools.cache(log.warning)

    def start(self) -> None:
        for number in range(len(self._positions)):
            threading.Thread(target=self._follow, args=(number,), name="slurm-ft monarch", daemon=True).start()

    def live(self) -> list[Slot]:
        """Returns the slots that are up now, those on reachable nodes first."""
        newest = [position.slot for position in self._positions]
        slots = [slot for slot in newest if slot is not None and not slot.lost.done()]
        replicas = self.runtime.run_state.replicas
        return sorted(slots, key=lambda slot: (bool(replicas[slot.number].unreachable), slot.number))

    def record_step(self, step: int) -> list[Slot]:
        """Records a step of the program, and returns the slots for which it is progress.

        A restarted slot must first pass the step at which it was lost. Otherwise it could fail there forever, because
        progress renews its restart budget.
        """
        self._step = step
        slots = [slot for slot in self.live() if step > self._positions[slot.number].lost_at_step]
        for slot in slots:
            self._positions[slot.number].lost_at_step = -math.inf
        return slots

    def current(self) -> list[Slot]:
        """Waits until all slots are up and returns them. Raises LaunchError."""
        return self._await_up(range(len(self._positions)))

    def replacement(self, slot: Slot) -> Slot:
        """Waits for a running replacement of a lost slot and returns it. Raises LaunchError."""
        if not concurrent.futures.wait([slot.lost], self._loss_timeout).done:
            raise LaunchError(f"{slot._name} is not lost", "to replace a running slot, use job.restart")
        return self._await_up([slot.number], min_incarnation=slot.incarnation + 1)[0]

    @property
    def _loss_timeout(self) -> float:
        """The longest that the controller keeps an unreachable node."""
        policy = self.runtime.run.spec.policy
        return policy.head_timeout + policy.agent_timeout + policy.reconnect_timeout

    def _await_up(self, numbers: Sequence[int], min_incarnation: int = 0) -> list[Slot]:
        """Waits until the slots with these numbers are up, and returns them. Raises LaunchError if one never will."""
        while True:
            up = {slot.number: slot for slot in self.live() if slot.incarnation >= min_incarnation}
            missing = [number for number in numbers if number not in up]
            if not missing:
                return [up[number] for number in numbers]
            if error := self.end():
                raise error
            for number in missing:
                self._raise_if_given_up(number)
            time.sleep(POLL_INTERVAL)

    def _raise_if_given_up(self, number: int) -> None:
        why = self._positions[number].why_given_up
        if why:
            role = self.runtime.run.spec.roles[number]
            hint = f"see `slurm-ft report {self.runtime.run.paths.root}`"
            raise LaunchError(f"slot {number} ({role}) was given up: {why}", hint)

    def end(self) -> JobEnded | None:
        """Returns the error for the program if the run is stopping or has ended."""
        state = self.runtime.run_state
        if not (state.stop or self.runtime.stopped):
            return None
        code, why = (state.stop_code, state.stop) if state.stop else self.runtime.outcome
        if not code:
            return JobEnded(CLOSED)
        error = JobEnded(f"the job has ended: {why}")
        error.exit_code = code  # type: ignore[misc]  # so that a program can exit as its run has
        return error

    def send_at_each_start(self, function: Callable[..., Any], *args: Any) -> None:
        """Calls a function in the rank of each slot, now and in its replacements."""
        self._at_start = lambda slot: slot._send(function, *args)
        for slot in self.live():
            self._at_start(slot)

    def shut_down(self) -> None:
        """Ends the worker loops, after their actors have finished their files."""
        self._is_closed = True
        replicas = self.runtime.run_state.replicas
        if reachable := [slot for slot in self.live() if not replicas[slot.number].unreachable]:
            _shut_down_together(reachable)
        calls = []
        for slot in self.live():  # one lost node fails that request for all
            with contextlib.suppress(SlurmFTError):
                calls.append((slot, slot._call(rank.shut_down)))
        deadline = time.monotonic() + rank.STOP_GRACE + self.runtime.run.spec.policy.kill_grace
        for slot, call in calls:
            with contextlib.suppress(SlurmFTError, TimeoutError):
                if not call.get(max(0.0, deadline - time.monotonic())):
                    log.warning("killed the actors of %s that had not stopped after %g s", slot._name, rank.STOP_GRACE)

    def _follow(self, number: int) -> None:
        """Starts a worker loop in one position, and another after each loss, until the job ends."""
        position = self._positions[number]
        for incarnation in itertools.count():
            slot = self._start_loop(number, incarnation)
            if slot is None or self._is_closed:
                return
            slot.up.set_result(None)
            position.why_given_up = None
            position.slot = slot
            self._at_start(slot)
            slot.lost.set_result(self._await_loss(slot))
            position.lost_at_step = self._step

    def _start_loop(self, number: int, incarnation: int) -> Slot | None:
        """Starts a worker loop, or returns None if the job ends first. Waits while the controller restarts the rank."""
        run = self.runtime.run
        position = self._positions[number]
        process = position.process
        while not (self._is_closed or self.end()):
            try:
                call = process.call_one(rank.start, str(run.files.secret), run.spec.replica.environment)
                host, address, pid = call.get()
            except (SupervisionError, UsageError):
                time.sleep(POLL_INTERVAL)
            except SlurmFTError as error:
                position.why_given_up = error.message
                time.sleep(RETRY_INTERVAL)  # a node may return
            else:
                role = run.spec.roles[number]
                return Slot(number, incarnation, host, address, pid, time.monotonic(), role=role, _rank=process)
        return None

    def _await_loss(self, slot: Slot) -> str:
        """Waits until the slot is lost, and returns why."""
        why = "its worker loop was shut down"
        try:
            call = slot._call(rank.watch, slot.address)
            while not call.done():
                if not self.runtime.run_state.replicas[slot.number].unreachable:
                    slot.last_seen = time.monotonic()
                with contextlib.suppress(TimeoutError):
                    call.get(rank.WATCH_INTERVAL)
            call.get()
        except SupervisionError as error:
            why = error.failure.cause
            if not self.end():
                log.warning("%s is lost: %s", slot._name, why)
        except SlurmFTError as error:
            why = error.message
        end = self.end()
        if end is None:
            return CLOSED if self._is_closed else why
        if not self._is_closed:  # otherwise the program would see only Monarch's errors
            self._warn_once(end.message)
        return end.message
