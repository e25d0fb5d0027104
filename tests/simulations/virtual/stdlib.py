"""Virtual counterparts of the standard library's locks, queues, signals and subprocesses."""

from __future__ import annotations

import asyncio
import queue
import signal
import subprocess
from collections import deque
from functools import partial

from greenlet import getcurrent

from tests.simulations.virtual.kernel import Process, Thread, notify, this_process, wait_until


class Lock:
    def __init__(self) -> None:
        self._held = False
        self._wakers = []

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        limit = None if timeout < 0 else timeout
        if self._held and not wait_until(lambda: not self._held, self._wakers, limit if blocking else 0.0):
            return False
        self._held = True
        return True

    def locked(self) -> bool:
        return self._held

    def release(self) -> None:
        self._held = False
        notify(self._wakers)

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *error) -> None:
        self.release()


class SimpleQueue:
    def __init__(self) -> None:
        self._items = deque()
        self._wakers = []

    def put(self, item) -> None:
        self._items.append(item)
        notify(self._wakers)

    def get(self, block: bool = True, timeout: float | None = None):
        if not wait_until(lambda: self._items, self._wakers, timeout if block else 0.0):
            raise queue.Empty
        return self._items.popleft()

    def get_nowait(self):
        return self.get(block=False)


class Local:
    """Replaces `threading.local`."""

    def __setattr__(self, name: str, value) -> None:
        setattr(getcurrent(), f"{id(self)} {name}", value)

    def __getattr__(self, name: str):
        return getattr(getcurrent(), f"{id(self)} {name}")


def start_thread(thread) -> None:
    thread.virtual = Thread(this_process(), thread.run)
    thread.virtual.is_daemon = thread.daemon


def is_thread_alive(thread) -> bool:
    return not thread.virtual.dead


def join_thread(thread, timeout: float | None = None) -> None:
    wait_until(lambda: thread.virtual.dead, thread.virtual.on_end, timeout)


def join_threads() -> None:
    """Waits for the threads that are no daemons, as Python does before it exits."""
    threads = this_process().threads
    while running := [each for each in threads if not each.is_daemon]:
        wait_until(lambda: running[0].dead, running[0].on_end)


def set_signal_handler(number: int, handler) -> None:
    process = this_process()
    process.python_handlers[number] = handler
    if handler == signal.SIG_DFL:
        process.handlers.pop(number, None)
    elif callable(handler):
        process.handlers[number] = partial(process.interrupt, partial(handler, number, None))
    else:
        process.handlers[number] = lambda: None


def get_signal_handler(number: int):
    return this_process().python_handlers.get(number, signal.SIG_DFL)


def set_signal_mask(how: int, numbers) -> set[int]:
    process = this_process()
    before = process.blocked
    masks = {signal.SIG_BLOCK: before | set(numbers), signal.SIG_UNBLOCK: before - set(numbers)}
    process.blocked = masks.get(how, set(numbers))
    process.deliver_pending()
    return before


def find_process(pid: int) -> Process:
    """Returns a process of the caller's node."""
    caller = this_process()
    process = caller.kernel.processes.get(pid)
    if process is None or process.host != caller.host:
        raise ProcessLookupError(pid)
    return process


class ProcessHandle:
    """Replaces a pidfd. Its "descriptor" is the process, which `Loop.add_reader` accepts."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._process = find_process(pid)

    def fileno(self) -> Process:
        return self._process

    def wait(self, timeout: float | None = None) -> bool:
        return wait_until(lambda: not self._process.alive, self._process.on_exit, timeout)

    def send_signal(self, number: int) -> bool:
        alive = self._process.alive
        self._process.signal(number)
        return alive

    def close(self) -> None:
        pass


class Popen:
    def __init__(self, process: Process) -> None:
        self._process = process
        self.pid = process.pid
        self.args = process.argv

    def __enter__(self) -> Popen:
        return self

    def __exit__(self, *error) -> None:
        pass

    def poll(self) -> int | None:
        return self._process.code

    returncode = property(poll)

    def wait(self, timeout: float | None = None) -> int:
        if not wait_until(lambda: not self._process.alive, self._process.on_exit, timeout):
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self._process.code

    def communicate(self, input=None, timeout: float | None = None) -> tuple[bytes, bytes]:
        """The output of a failed command counts as its stderr."""
        failed = self.wait(timeout) != 0
        output = self._process.output.encode()
        return (b"", output) if failed else (output, b"")

    def terminate(self) -> None:
        self._process.signal(signal.SIGTERM)

    def kill(self) -> None:
        self._process.signal(signal.SIGKILL)


class AsyncPopen(Popen):
    async def communicate(self) -> tuple[bytes, None]:
        await asyncio.to_thread(self.wait)
        return self._process.output.encode(), None
