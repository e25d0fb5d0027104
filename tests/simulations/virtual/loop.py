"""The asyncio event loop of a virtual process."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial

from greenlet import GreenletExit, getcurrent

from tests.simulations.virtual.kernel import Process, Thread


class Task(asyncio.Task):
    """A task with a seeded hash. A set of tasks is then cancelled in an order that depends only on the seed."""

    def __init__(self, loop: Loop, coroutine, **options) -> None:
        self._hash = loop.process.kernel.rng.getrandbits(32)
        super().__init__(coroutine, loop=loop, **options)
        loop.tasks.add(self)
        self.add_done_callback(loop.tasks.discard)

    def __hash__(self) -> int:
        return self._hash


class Loop(asyncio.BaseEventLoop):
    """The standard loop, which waits in the virtual kernel instead of a selector."""

    def __init__(self) -> None:
        super().__init__()
        self._thread = getcurrent()
        self._selector = self
        self.process = self._thread.process
        self.process.loops.append(self)
        self.tasks: set[Task] = set()
        self._readers = set()
        self._signals = set()
        self.set_debug(False)
        self.set_task_factory(Task)

    def time(self) -> float:
        return self.process.kernel.now

    def select(self, timeout: float | None) -> None:
        if timeout != 0 or self.process.kernel.halted:
            self._thread.block(timeout)

    def _process_events(self, events: None) -> None:
        pass

    def _write_to_self(self) -> None:
        self._thread.wake()

    def post(self, callback, *arguments) -> None:
        """Schedules a callback from outside the process, unless the loop has been closed."""
        if not self.is_closed():
            self.call_soon_threadsafe(callback, *arguments)

    def _asyncgen_firstiter_hook(self, generator) -> None:
        """Does nothing: all loops share this hook, so one would close the generators of another."""

    _asyncgen_finalizer_hook = _asyncgen_firstiter_hook

    def call_exception_handler(self, context) -> None:
        """Fails the story if a callback raises. asyncio would only log that."""
        if "handle" in context and not self.process.kernel.halted:
            self.process.kernel.fail(context["exception"])

    def run_in_executor(self, executor, function, *arguments) -> asyncio.Future:
        future = self.create_future()

        def resolve(setter, value) -> None:
            if not future.cancelled():
                setter(value)

        def work() -> None:
            try:
                self.post(resolve, future.set_result, function(*arguments))
            except Exception as error:
                self.post(resolve, future.set_exception, error)

        Thread(self.process, work)
        return future

    def add_signal_handler(self, number: int, callback, *arguments) -> None:
        self.process.handlers[number] = partial(self.post, callback, *arguments)
        self._signals.add(number)

    def close(self) -> None:
        """Like the real loop, it gives its signals their default action."""
        super().close()
        while self._signals:
            self.process.handlers.pop(self._signals.pop(), None)

    def add_reader(self, handle, callback, *arguments) -> None:
        """Supports sockets, and process handles, which become readable once, when the process exits."""
        source = handle.fileno()
        self._readers.add(handle)

        def on_exit() -> None:
            if handle in self._readers:
                callback(*arguments)

        def read_socket() -> None:
            while handle in self._readers and handle.inbox:
                callback(*arguments)
            if handle in self._readers:
                handle.wakers.append(partial(self.post, read_socket))

        if not isinstance(source, Process):
            self.call_soon(read_socket)
        elif source.alive:
            source.on_exit.append(partial(self.post, on_exit))
        else:
            self.call_soon(on_exit)

    def remove_reader(self, handle) -> None:
        self._readers.discard(handle)

    def abandon(self) -> None:
        """Closes the coroutines of a process that was killed."""
        while self.tasks:
            with contextlib.suppress(Exception, GreenletExit, asyncio.CancelledError):
                self.tasks.pop().get_coro().close()
