"""Starts, monitors and replaces Monarch worker loops, each in its own job step.

The work runs on an asyncio loop in a background thread. Any other thread may call the public methods. A slot is lost
when its job step exits or its heartbeats time out. `slurm_ft.mesh.decisions` then chooses the recovery, as for a node
of a process mesh.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import json
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from slurm_ft.core.spec import Budget, Policy
from slurm_ft.errors import LaunchError, RunFailed
from slurm_ft.launch.base import Launcher
from slurm_ft.mesh.decisions import Action, Loss, RestartRecord, decide
from slurm_ft.mesh.host_steps import HostStep, HostSteps, monitor_heartbeats
from slurm_ft.mesh.tether import Tether
from slurm_ft.mesh.values import log
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.wire.channel import Server, make_keys
from slurm_ft.wire.protocol import Disconnected, WorkerCommand, WorkerHello

POLICY = Policy(step=Budget(5, 600.0), backoff=0.5)
START_TIMEOUT = 60.0
KILL_TIMEOUT = 5.0
STOP_GRACE = 10.0
CHECK_INTERVAL = 0.1
PAUSE_THRESHOLD = 1.0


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
        heard: The older name of `last_seen`.
        up: A future that completes when the worker loop first reports its address.
        lost: A future that completes with the reason when the worker loop fails or the job is closed.
    """

    number: int
    incarnation: int
    host: str
    address: str = ""
    pid: int = 0
    heard: float = 0.0
    up: concurrent.futures.Future[None] = field(default_factory=concurrent.futures.Future)
    lost: concurrent.futures.Future[str] = field(default_factory=concurrent.futures.Future)
    _mesh: Any = None

    @property
    def last_seen(self) -> float:
        """The `time.monotonic()` value at the last heartbeat."""
        return self.heard

    @last_seen.setter
    def last_seen(self, value: float) -> None:
        self.heard = value

    @property
    def host_mesh(self) -> Any:
        """A Monarch HostMesh of this worker loop alone, attached on first access.

        Raises:
            SlotLost: The slot was lost while attaching.
        """
        if self._mesh is None:
            from monarch.actor import attach_to_workers

            name = f"slot{self.number}i{self.incarnation}"
            self._mesh = attach_to_workers(ca="trust_all_connections", workers=[self.address], name=name)
            self.race(self._mesh.initialized, START_TIMEOUT)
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
                outcome.set_exception(error)

        threading.Thread(target=wait, name="slurm-ft race", daemon=True).start()
        concurrent.futures.wait([outcome, self.lost], timeout, concurrent.futures.FIRST_COMPLETED)
        if outcome.done():
            return outcome.result()
        if self.lost.done():
            raise SlotLost(f"slot {self.number} on {self.host} is lost: {self.lost.result()}")
        raise TimeoutError(f"slot {self.number} did not respond within {timeout:g} s")


def _stop_mesh(mesh: Any, slots: list[Slot]) -> None:
    try:
        mesh.stop().get(STOP_GRACE)
    except TimeoutError:
        hosts = ", ".join(slot.host for slot in slots)
        log.warning("Monarch job: killed the processes on %s that had not stopped after %g s", hosts, STOP_GRACE)
    except Exception as error:  # the program may have shut it down already
        log.debug("Monarch job: cannot stop a mesh: %s", error)


class Slots:
    """Runs a worker loop on each of the first `count` nodes of `hosts`. The remaining nodes are spares."""

    def __init__(
        self,
        paths: RunPaths,
        launcher: Callable[[], Launcher],
        hosts: Sequence[str],
        count: int,
        address: str,
        heartbeat_timeout: float = 3.0,
        notify: Callable[[str], None] = lambda message: None,
    ) -> None:
        """Launches the worker loops, which connect back to `address`.

        The background thread calls `notify` with a message whenever a slot starts or fails.
        """
        self._paths = paths
        self._heartbeat_timeout = heartbeat_timeout
        self._notify = notify
        self._hosts = hosts[:count]
        self._spares = list(hosts[count:])
        self._slots: dict[int, Slot] = {}
        self._restarts: list[RestartRecord] = []
        self._given_up: set[int] = set()
        self.attached: list[tuple[Any, list[Slot]]] = []
        """The HostMeshes of `SlurmFTJob.state`, each with its slots."""
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, name="slurm-ft monarch", daemon=True).start()
        paths.create()
        (paths.root / "workers").mkdir(exist_ok=True)
        make_keys(paths)
        self._run(self._open(launcher, address))

    def _run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    async def _open(self, launcher: Callable[[], Launcher], address: str) -> None:
        self._server = Server[WorkerHello, WorkerCommand](self._paths, address)
        self.tether = Tether(address)
        self._steps = HostSteps(launcher(), "Monarch job")
        self._steps.spawn(self._listen())
        on_silent = partial(self._on_lost, silent=True)
        self._steps.spawn(
            monitor_heartbeats(self._slots.values, self._timeout_of, on_silent, CHECK_INTERVAL, PAUSE_THRESHOLD)
        )
        for number, host in enumerate(self._hosts):
            self._start(Slot(number, 0, host))

    # --- from any thread -------------------------------------------------------------------------------------

    def current(self, timeout: float = START_TIMEOUT) -> list[Slot]:
        """Waits until all slots are up and returns them.

        Raises LaunchError if a slot does not start in time or has exhausted its restart budget.
        """
        return self._wait(dict.fromkeys(range(len(self._hosts)), -1), timeout)

    def replacement(self, slot: Slot, timeout: float = START_TIMEOUT) -> Slot:
        """Waits for a running replacement of a lost slot and returns it. Raises LaunchError like `current`."""
        return self._wait({slot.number: slot.incarnation}, timeout)[0]

    def _wait(self, after: dict[int, int], timeout: float) -> list[Slot]:
        """Waits until each slot number in `after` is up with a later incarnation than the one given for it."""
        deadline = time.monotonic() + timeout
        while True:
            slots = [self._slots[number] for number in after]
            up = {slot.number for slot in slots if slot.up.done() and not slot.lost.done()}
            missing = [slot.number for slot in slots if slot.number not in up or slot.incarnation <= after[slot.number]]
            if not missing:
                return slots
            given_up = [number for number in missing if number in self._given_up]
            if given_up or time.monotonic() > deadline:
                reason = "exhausted their restart budget" if given_up else f"did not come up within {timeout:g} s"
                numbers = given_up or missing
                raise LaunchError(
                    f"the worker loops of slots {numbers} {reason}", f"see {self._paths.root / 'workers'}"
                )
            time.sleep(0.02)

    def close(self) -> None:
        """Stops all worker loops and their job steps."""
        if self._loop.is_running():
            try:
                self._stop_actors()
            finally:
                self._run(self._close())
                self._loop.call_soon_threadsafe(self._loop.stop)

    def _stop_actors(self) -> None:
        """Lets Monarch end its processes in order. The exit of a worker loop kills them, with their unflushed files."""
        single = [(slot._mesh, [slot]) for slot in self._slots.values() if slot._mesh is not None]
        intact = [(mesh, slots) for mesh, slots in self.attached + single if not any(s.lost.done() for s in slots)]
        threads = [threading.Thread(target=_stop_mesh, args=each, daemon=True) for each in intact]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    # --- in the background thread ----------------------------------------------------------------------------

    def _start(self, slot: Slot) -> None:
        slot.last_seen = time.monotonic()
        self._slots[slot.number] = slot
        name = f"{slot.number}-{slot.incarnation}"
        paths = self._paths
        options = [f"--run-dir={paths.root}", f"--slot={slot.number}", f"--incarnation={slot.incarnation}"]
        argv = [sys.executable, "-m", "slurm_ft.monarch.worker", *options, f"--client={json.dumps(self.tether.client)}"]
        step = HostStep(paths, f"sft-monarch-{name}", (slot.host,), paths.root / "workers" / f"{name}.log", argv)
        on_lost = partial(self._on_lost, slot)
        self._steps.launch(slot.number, step, on_exit=lambda ended: on_lost(ended.what), on_error=on_lost)

    async def _listen(self) -> None:
        async for name, message in self._server.messages():
            self._on_message(name, message)

    def _on_message(self, name: bytes, message: WorkerHello | Disconnected) -> None:
        number, incarnation = (int(part) for part in name.decode().split("."))
        slot = self._slots.get(number)
        if slot is None or slot.incarnation != incarnation or slot.lost.done():
            self._server.send(name, {"type": "leave"})  # the sender has been declared lost
            return
        slot.last_seen = time.monotonic()
        if message["type"] == "hello" and not slot.up.done():
            slot.address = str(message["address"])
            slot.pid = int(message["pid"])
            slot.up.set_result(None)
            self._notify(f"slot {number} is up on {slot.host}")
        self._server.send(name, {"type": "alive"})

    def _timeout_of(self, slot: Slot) -> float | None:
        if slot.lost.done():
            return None
        return self._heartbeat_timeout if slot.up.done() else START_TIMEOUT

    def _on_lost(self, slot: Slot, reason: str, silent: bool = False) -> None:
        if slot.lost.done():
            return
        slot.lost.set_result(reason)
        self._notify(f"slot {slot.number} on {slot.host} is lost: {reason}")
        loss = Loss(slot.number, None, silent, launch=not slot.up.done())
        decision = decide(time.monotonic(), loss, self._restarts, POLICY, len(self._spares))
        if decision.action is Action.PROPAGATE:
            self._given_up.add(slot.number)
            self._notify(f"slot {slot.number} will not be restarted: {decision.why}")
            return
        self._restarts.append(decision.record(time.monotonic(), loss))
        host = self._spares.pop(0) if decision.action is Action.REPLACE else slot.host
        self._steps.spawn(self._replace(slot, Slot(slot.number, slot.incarnation + 1, host), decision.delay, silent))

    async def _replace(self, old: Slot, new: Slot, delay: float, silent: bool) -> None:
        step = self._steps.retire(old.number, unreachable=silent)
        if step is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(START_TIMEOUT):  # wait_for could swallow the cancellation from close()
                    await step.kill()  # its exit was the loss, so there is nothing to wait for
        await asyncio.sleep(delay)
        self._start(new)

    async def _close(self) -> None:
        for slot in self._slots.values():
            if not slot.lost.done():
                slot.lost.set_result("the job was closed")
                self._server.send(f"{slot.number}.{slot.incarnation}".encode(), {"type": "leave"})
        exits = [asyncio.ensure_future(handle.wait()) for handle in self._steps.current.values()]
        if exits:
            await asyncio.wait(exits, timeout=2.0)
        await asyncio.gather(*(handle.kill() for handle in self._steps.current.values()), return_exceptions=True)
        for task in list(self._steps.tasks.running):
            task.cancel()
        # The other tasks are the launcher's kill requests.
        if kills := asyncio.all_tasks() - self._steps.tasks.running - {asyncio.current_task()}:
            await asyncio.wait(kills, timeout=KILL_TIMEOUT)
        remaining = asyncio.all_tasks() - {asyncio.current_task()}
        for task in remaining:
            task.cancel()
        await asyncio.gather(*remaining, return_exceptions=True)
        self._server.close()
        self.tether.close()
