"""Shared by the parts of scripts/dev/gpu_check: registration, timeouts and child processes."""

from __future__ import annotations

import multiprocessing
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

MIB = 1 << 20
PARTS: dict[str, Callable[[str, int], str]] = {}
"""The parts by name, in execution order. Each takes the platform (`host` without a GPU) and the buffer size in bytes,
and returns the details for the table."""


class Needs(Exception):
    """The part cannot run here. `what` names the missing requirement, and `details` what was observed."""

    def __init__(self, details: str, what: str = "hardware") -> None:
        super().__init__(details, what)
        self.details = details
        self.what = what


def part(function: Callable[[str, int], str]) -> Callable[[str, int], str]:
    PARTS[function.__name__.replace("_", " ")] = function
    return function


def ensure(condition: object, details: str) -> None:
    if not condition:
        raise AssertionError(details)


def rate(size: int, seconds: float) -> str:
    return f"{size / seconds / 1e9:.1f} GB/s"


@contextmanager
def within(seconds: float) -> Iterator[None]:
    """Raises TimeoutError in the block after `seconds`."""

    def on_alarm(*_: object) -> None:
        raise TimeoutError(f"no answer within {seconds:.0f} s")

    before = signal.signal(signal.SIGALRM, on_alarm)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


@dataclass
class Children:
    """Child processes that run `body(rank, pipe, ...)` and are killed when the block exits."""

    count: int
    body: Callable[..., None]
    arguments: tuple[Any, ...]

    def __enter__(self) -> Children:
        context = multiprocessing.get_context("spawn")
        self.pipes: list[Connection] = []
        self.pending: dict[int, Any] = {}
        self.processes = []
        for rank in range(self.count):
            ours, theirs = context.Pipe()
            process = context.Process(target=run_child, args=(self.body, rank, theirs, *self.arguments), daemon=True)
            process.start()
            theirs.close()
            self.pipes.append(ours)
            self.processes.append(process)
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes:
            process.kill()
            process.join(10)

    def receive(self, rank: int, seconds: float = 120.0) -> Any:
        """Returns a child's next message. Raises the error of any failed child, since this one may be waiting for
        it."""
        deadline = time.monotonic() + seconds
        try:
            while rank not in self.pending and not self.pipes[rank].poll(0.1):
                ensure(time.monotonic() < deadline, f"process {rank} sent nothing for {seconds:g} s")
                self._drain_exited()
            message = self.pending.pop(rank) if rank in self.pending else self.pipes[rank].recv()
        except EOFError:
            self.processes[rank].join(10)
            raise AssertionError(f"process {rank} ended with {self.processes[rank].exitcode}") from None
        if isinstance(message, BaseException):
            raise message
        return message

    def _drain_exited(self) -> None:
        for other, process in enumerate(self.processes):
            if process.exitcode == 0 and other not in self.pending and self.pipes[other].poll():
                self.pending[other] = self.pipes[other].recv()
                if isinstance(self.pending[other], BaseException):
                    raise self.pending[other]


def run_child(body: Callable[..., None], rank: int, pipe: Connection, *arguments: Any) -> None:
    """Runs `body` and sends any exception to the parent."""
    try:
        body(rank, pipe, *arguments)
    except Needs as error:
        pipe.send(error)
    except ModuleNotFoundError as error:
        pipe.send(Needs(str(error), str(error.name)))
    except BaseException as error:
        pipe.send(AssertionError(f"{type(error).__name__}: {error}"))
