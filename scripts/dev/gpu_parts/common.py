"""Shared by the parts of scripts/dev/gpu_check: registration, requirements, timeouts and child processes."""

from __future__ import annotations

import importlib.util
import multiprocessing
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).parents[3]
MIB = 1 << 20


class Row(NamedTuple):
    """A line of the table. `label` tells the rows of one part apart."""

    result: str
    details: str
    label: str = ""


@dataclass(frozen=True)
class Setup:
    """What a part gets.

    Attributes:
        platform: That of the native library, or `host` without a GPU.
        size: The bytes of a buffer of the native library.
        is_rehearsal: Whether to use models that a CPU can train.
        folder: For the part's logs. It does not exist yet.
        scratch: A temporary folder with a short path.
    """

    platform: str
    size: int
    is_rehearsal: bool
    folder: Path
    scratch: Path

    def model(self, size: str) -> str:
        """Returns the key of sizes.SIZES to train in place of `size`."""
        return "small" if self.is_rehearsal or torch_device() == "cpu" else size


class Part(NamedTuple):
    """`run` yields each row as soon as it is known. With `shares_gpu`, it measures nothing that others disturb."""

    run: Callable[[Setup], Iterator[Row]]
    shares_gpu: bool = False


PARTS: dict[str, Part] = {}
"""The parts by name, in execution order."""


class Needs(Exception):
    """The part cannot run here. `what` names the missing requirement, and `details` what was observed."""

    def __init__(self, details: str, what: str = "hardware") -> None:
        super().__init__(details, what)
        self.details = details
        self.what = what


def single_row(function: Callable[[str, int], str]) -> Part:
    """`function` takes the platform and the size of a buffer, and returns the details for the table."""

    def run(setup: Setup) -> Iterator[Row]:
        details = function(setup.platform, setup.size)
        if setup.platform == "host":
            raise Needs(f"on the host's memory: {details}")
        yield Row("passed", details)

    return Part(run)


def part(function: Callable[[str, int], str]) -> Callable[[str, int], str]:
    PARTS[function.__name__.replace("_", " ")] = single_row(function)
    return function


def passed(details: str, label: str = "") -> Row:
    """Returns the row of a training that has succeeded. On a CPU, that has only tested the part itself."""
    if torch_device() == "cpu":
        return Row("needs hardware", f"torch sees no GPU; on the CPU: {details}", label)
    return Row("passed", details, label)


def require(*packages: str) -> None:
    for package in packages:
        if importlib.util.find_spec(package) is None:
            raise Needs(f"{package} is not installed", package)


@cache
def torch_device() -> str:
    """Returns `cuda` (also for AMD GPUs) or `cpu`. Uses a subprocess, so that this process initializes no GPU."""
    require("torch")
    code = "import torch; print(torch.cuda.device_count())"
    count = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    return "cuda" if int(count) else "cpu"


def environment(**more: str) -> dict[str, str]:
    """Returns an environment with this Python's programs, which import slurm-ft and the parts from this tree."""
    folders = (ROOT, ROOT / "scripts" / "dev", ROOT / "tests" / "processes" / "train", os.environ.get("PYTHONPATH"))
    paths = {
        "PYTHONPATH": os.pathsep.join(str(folder) for folder in folders if folder),
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
    }
    return {**os.environ, **paths, **more}


def file_name(label: str) -> str:
    return re.sub(r"\W+", "-", label)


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
