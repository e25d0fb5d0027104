"""A deterministic operating system: a clock, processes, threads and signals.

Each thread is a greenlet that runs until it blocks. Code takes no time, but every wakeup is late by a random amount, so
the seed decides the order of timers, messages and threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import itertools
import math
import os
import random
import signal
import sys
from collections.abc import Callable, Sequence
from functools import partial

from greenlet import GreenletExit, getcurrent, greenlet

FIRST_PID = 5_000_000
"""Above the largest PID of Linux, so that a virtual PID never names a real process."""
UNIX_TIME = 1_800_000_000.0
"""The wall clock at the start of a story."""
MEAN_LATENCY = 0.001
SLOW_WAKEUPS = 0.02
"""The fraction of wakeups that take up to MAX_LATENCY, as on a busy node."""
MAX_LATENCY = 0.1


class Thread(greenlet):
    def __init__(self, process: Process, target: Callable[[], object]) -> None:
        super().__init__(target, process.kernel.scheduler)
        self.process = process
        self.loop = None
        self.task = None
        self.turn = 0  # counts the times it has run, to discard wakeups that were meant for an earlier wait
        self.is_daemon = True
        self.on_end: list[Callable[[], object]] = []
        process.threads[self] = None
        self.wake()

    def wake(self, after: float = 0.0) -> None:
        kernel = self.process.kernel
        kernel.after(after + kernel.latency(), partial(self._resume, self.turn))

    def block(self, timeout: float | None = None) -> None:
        """Gives up the CPU until `wake` is called or the timeout has passed."""
        if self.process.kernel.halted:
            raise GreenletExit
        if timeout is not None:
            self.wake(timeout)
        self.parent.switch()
        while self is self.process.main and self.process.interrupts:
            self.process.interrupts.pop(0)()

    def _resume(self, turn: int) -> None:
        if turn != self.turn or not self.process.alive:
            return
        if self.process.stopped:
            self.process.on_continue.append(self.wake)
            return
        self.turn += 1
        self.enter(self.switch)

    def enter(self, switch: Callable[[], object]) -> None:
        """Runs the thread with its own event loop and its process's environment."""
        environ = os.environ
        os.environ = self.process.environ  # noqa: B003
        asyncio._set_running_loop(self.loop)
        if self.task is not None:  # since Python 3.14, a real thread has one current task for all its loops
            asyncio._enter_task(self.loop, self.task)
        self.process.on_enter()
        try:
            switch()
        finally:
            self.loop = asyncio._get_running_loop()
            self.task = asyncio.current_task() if self.loop is not None else None
            if self.task is not None:
                asyncio._leave_task(self.loop, self.task)
            asyncio._set_running_loop(None)
            os.environ = environ  # noqa: B003
        if self.dead:
            self.process.threads.pop(self, None)
            notify(self.on_end)


def in_simulation() -> bool:
    return type(getcurrent()) is Thread


def this_process() -> Process:
    return getcurrent().process


def wait_until(condition: Callable[[], object], wakers: list, timeout: float | None = None) -> bool:
    """Blocks until `condition` holds, and returns False on timeout. Whoever changes it must `notify(wakers)`."""
    thread = getcurrent()
    kernel = thread.process.kernel
    deadline = math.inf if timeout is None else kernel.now + timeout
    while not condition():
        if kernel.now >= deadline:
            return False
        wakers.append(thread.wake)
        thread.block(None if timeout is None else deadline - kernel.now)
    return True


def notify(callbacks: list) -> None:
    while callbacks:
        callbacks.pop(0)()


def sleep(seconds: float) -> None:
    wait_until(lambda: False, [], seconds)


def pause(action: str) -> None:
    """Precedes an action that other processes can see, and lets them run first."""
    this_process().kernel.mark(action)
    getcurrent().block(0.0)


def obey_signals() -> None:
    """Follows a call that may have killed or stopped the caller."""
    if not this_process().alive or this_process().stopped:
        getcurrent().block(0.0)


class Process:
    """A process on a node. `code` is its exit code, -N for signal N, or None while it is alive."""

    def __init__(self, kernel: Kernel, role: str, host: str, argv: Sequence[str], environ: dict[str, str]) -> None:
        self.kernel = kernel
        self.pid = FIRST_PID + len(kernel.processes)
        self.role = role
        self.host = host
        self.argv = list(argv)
        self.environ = environ
        self.code: int | None = None
        self.stopped = False
        self.job = None  # the Slurm job that it belongs to
        self.step = None  # and the job step
        self.log = None  # the path of its output
        self.output = ""  # its output if it has no log
        self.threads: dict[Thread, None] = {}  # an ordered set
        self.main: Thread | None = None
        self.interrupts: list[Callable[[], object]] = []  # signal handlers that the main thread has yet to run
        self.python_handlers: dict[int, object] = {}  # as `signal.getsignal` returns them
        self.on_enter: Callable[[], None] = lambda: None  # called before any of its threads runs
        self.loops: list[asyncio.AbstractEventLoop] = []
        self.handlers: dict[int, Callable[[], object]] = {}
        self.blocked: set[int] = set()
        self._pending: list[int] = []
        self.on_exit: list[Callable[[], object]] = []
        self.on_continue: list[Callable[[], object]] = []
        kernel.processes[self.pid] = self

    def __repr__(self) -> str:
        return f"{self.host} {self.role}[{self.pid - FIRST_PID}]"

    @property
    def alive(self) -> bool:
        return self.code is None

    def option(self, name: str, default: str | None = None) -> str | None:
        """Returns the value of the first argument of the form `--name=value`."""
        return next((word.partition("=")[2] for word in self.argv if word.startswith(f"--{name}=")), default)

    def start(self, main: Callable[[], int | None]) -> None:
        self.main = Thread(self, lambda: self.exit(main() or 0))

    def interrupt(self, handler: Callable[[], object]) -> None:
        self.interrupts.append(handler)
        self.main.wake()

    def exit(self, code: int) -> None:
        """Ends the process at once. Its threads never run again, so no cleanup code runs."""
        if self.alive and not self.kernel.halted:
            self.code = code
            if self.role not in ("squeue", "scontrol"):
                self.kernel.trace(f"{self} exits with {code}")
            notify(self.on_exit)

    def write(self, line: str) -> None:
        if self.log is None:
            self.output += f"{line}\n"
        else:
            with open(self.log, "a") as log:
                log.write(f"{line}\n")

    def signal(self, number: int) -> None:
        if not self.alive or number == 0:
            return
        if number == signal.SIGKILL:
            self.exit(-number)
        elif number == signal.SIGSTOP:
            self.stopped = True
        elif number == signal.SIGCONT:
            self.stopped = False
            notify(self.on_continue)
            self.deliver_pending()
        elif self.stopped or number in self.blocked:
            self._pending.append(number)
        elif number in self.handlers:
            self.handlers[number]()
        else:
            self.exit(-number)

    def deliver_pending(self) -> None:
        pending = self._pending
        self._pending = []
        for number in pending:
            self.signal(number)


class Kernel:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.scheduler = getcurrent()
        self.processes: dict[int, Process] = {}
        self.history: list[str] = []
        self.halted = False
        self.on_mark: Callable[[Process, str], None] = lambda process, action: None
        self._timers: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._asyncgen_hooks = sys.get_asyncgen_hooks()

    def trace(self, text: str) -> None:
        if not self.halted:
            self.history.append(f"{self.now:9.3f} {text}")

    def mark(self, action: str) -> None:
        """Precedes a message or a write of the calling thread. A story may inject a fault here."""
        if not self.halted:
            self.on_mark(this_process(), action)
            obey_signals()

    def latency(self) -> float:
        draw = self.rng.random()
        return MAX_LATENCY * draw / SLOW_WAKEUPS if draw < SLOW_WAKEUPS else 2 * MEAN_LATENCY * draw

    def after(self, seconds: float, callback: Callable[[], object]) -> None:
        heapq.heappush(self._timers, (self.now + seconds, next(self._order), callback))

    def fail(self, error: BaseException) -> None:
        """Raises an error in the story, where the simulated code cannot catch it."""

        def throw() -> None:
            raise error

        self.after(0.0, throw)

    def advance(self, seconds: float) -> None:
        """Runs everything that is due within `seconds`. An exception in any thread is raised here."""
        end = self.now + seconds
        while self._timers and self._timers[0][0] <= end:
            self.now, _, callback = heapq.heappop(self._timers)
            callback()
        self.now = end

    def living(self, *roles: str, host: str = "") -> list[Process]:
        """Returns the live processes with one of the roles on the node, by default of all roles and nodes."""
        alive = [process for process in self.processes.values() if process.alive]
        return [process for process in alive if (not roles or process.role in roles) and host in ("", process.host)]

    def halt(self) -> None:
        """Unwinds all threads now, because the garbage collector would run their cleanup outside the simulation."""
        self.halted = True
        for process in list(self.processes.values()):
            while process.threads:
                thread, _ = process.threads.popitem()
                with contextlib.suppress(Exception, asyncio.CancelledError):
                    thread.enter(thread.throw)
            closer = Thread(process, partial(_close_tasks, process))
            closer.enter(closer.switch)
        sys.set_asyncgen_hooks(*self._asyncgen_hooks)


def _close_tasks(process: Process) -> None:
    for loop in process.loops:
        loop.abandon()
