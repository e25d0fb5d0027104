"""A thread for calls that can block for as long as a shared file system is unavailable.

It runs calls in order, and is a daemon. A call that hangs blocks only later calls and the tasks that await them, never
the event loop or the exit of the process.
"""

from __future__ import annotations

import asyncio
import queue
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")


class IOThread:
    """A daemon thread with a queue of calls. Pending calls are dropped at exit unless `drain` is called."""

    def __init__(self, name: str) -> None:
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._began: float | None = None
        threading.Thread(target=self._run, name=name, daemon=True).start()

    def _run(self) -> None:
        while (call := self._calls.get()) is not None:
            self._began = time.monotonic()
            try:
                call()
            except Exception:  # later calls must still run
                traceback.print_exc()
            self._began = None

    @property
    def busy_for(self) -> float:
        """Seconds for which the current call has been running, or 0 if the thread is idle."""
        began = self._began
        return 0.0 if began is None else time.monotonic() - began

    async def do(self, call: Callable[[], T]) -> T:
        """Runs `call` in the thread, and returns its result or raises its exception."""
        future: Future[T] = Future()

        def work() -> None:
            awaited = future.set_running_or_notify_cancel()  # the call runs even if the caller was cancelled
            try:
                result = call()
            except BaseException as error:
                if awaited:
                    future.set_exception(error)
            else:
                if awaited:
                    future.set_result(result)

        self._calls.put(work)
        return await asyncio.wrap_future(future)

    def post(self, call: Callable[[], object], on_error: Callable[[OSError], object] = lambda error: None) -> None:
        """Queues `call` without waiting. If it raises OSError, the thread passes that to `on_error`."""

        def work() -> None:
            try:
                call()
            except OSError as error:
                on_error(error)

        self._calls.put(work)

    def drain(self, seconds: float) -> bool:
        """Waits up to `seconds` for the queued calls, and returns whether they have finished."""
        done = threading.Event()
        self._calls.put(done.set)
        return done.wait(seconds)

    def close(self) -> None:
        """Makes the thread exit after the queued calls, without waiting for it."""
        self._calls.put(None)
