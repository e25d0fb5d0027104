"""Starts the training programs of a part, reads their records, and ends their processes."""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Self, TypeVar

from gpu_parts.common import Row, Setup, ensure, environment, file_name, passed, torch_device

from slurm_ft.core.events import Event, Kind
from slurm_ft.run_folder.event_log import read_expanded
from slurm_ft.util import procfs

T = TypeVar("T")
Record = dict[str, Any]

PROGRAMS = Path(__file__).with_name("programs")
FOLDER = "GPU_CHECK_FOLDER"
ON_ONE_GPU = {
    # NCCL takes the ranks for different nodes, and connects them through loopback.
    "NCCL_SOCKET_IFNAME": "lo",
    "GLOO_SOCKET_IFNAME": "lo",
    "NCCL_IB_DISABLE": "1",
    "NCCL_SOCKET_NTHREADS": "2",
    "NCCL_NSOCKS_PERTHREAD": "2",
    # The GPU runs the kernels of one process at a time. Larger buffers need fewer turns.
    "NCCL_BUFFSIZE": str(16 << 20),
    "OMP_NUM_THREADS": "1",
    "PYTHONUNBUFFERED": "1",
    "HF_HUB_OFFLINE": "1",
}
MAX_KEPT_BYTES = 20_000_000
"""Larger files are checkpoints, and are deleted with their run."""


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def loop(arguments: str) -> str:
    """Returns Python's arguments for programs/loop.py."""
    return f"{shlex.quote(str(PROGRAMS / 'loop.py'))} {arguments}"


class Run:
    """The processes of one training, in a new folder. They are killed when the block exits."""

    def __init__(self, folder: Path, **variables: str) -> None:
        self.folder = folder
        self.folder.mkdir(parents=True)
        own = {FOLDER: str(folder), "GPU_CHECK_DEVICE": torch_device()}
        self.environ = environment(**ON_ONE_GPU, **own, **variables)
        self._children: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # A GPU's memory is free only when the last thread has exited. Zombies have no environment.
        while pids := self._pids():
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            while any(map(procfs.is_running, pids)):
                time.sleep(0.05)
        for child in self._children:
            child.wait()
        for path in self.folder.rglob("*"):
            if path.is_file() and path.stat().st_size > MAX_KEPT_BYTES:
                path.unlink()

    def _pids(self) -> list[int]:
        """Finds this run's processes by their environment, because keepers and agents outlive their parents."""
        pids = []
        for pid in procfs.pids():
            with contextlib.suppress(OSError):
                if procfs.environ(pid).get(FOLDER) == str(self.folder):
                    pids.append(pid)
        return pids

    # -- starting

    def start(self, *argv: str, **variables: str) -> None:
        with open(self.folder / "output.log", "a") as log:
            start = partial(subprocess.Popen, cwd=self.folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            self._children.append(start(argv, env=self.environ | variables))

    def with_slurm_ft(self, options: str, program: str) -> None:
        """`program` is `titan` with its options, or Python's arguments."""
        python = [] if program.startswith("titan ") else [sys.executable]
        run = shlex.split(f"run --cluster local --run-dir run --ranks-per-node 1 {options} --")
        self.start("slurm-ft", *run, *python, *shlex.split(program))

    def with_torchrun(self, ranks: int, program: str, restarts: int = 0, **variables: str) -> None:
        address = f"--master-addr 127.0.0.1 --master-port {free_port()}"
        options = f"--nproc-per-node {ranks} {address} --max-restarts {restarts} --monitor-interval 0.1"
        self.start(sys.executable, "-m", "torch.distributed.run", *shlex.split(f"{options} {program}"), **variables)

    def with_torchft(self, replicas: int, program: str) -> None:
        """Starts a Lighthouse, and a torchrun for each replica."""
        address = f"127.0.0.1:{free_port()}"
        self.start("torchft_lighthouse", "--bind", address, "--min_replicas", "1", "--join_timeout_ms", "2000")
        shared = {"TORCHFT_LIGHTHOUSE": f"http://{address}", "NUM_REPLICA_GROUPS": str(replicas)}
        for replica in range(replicas):
            self.with_torchrun(1, program, restarts=1, REPLICA_GROUP_ID=str(replica), **shared)

    # -- steering

    def call(self, *argv: str, base: Mapping[str, str] | None = None) -> str:
        """Runs a command that must succeed, and returns its output. `base` has a cluster's variables."""
        environ = {**(base or {}), **self.environ}
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        result = subprocess.run(argv, cwd=self.folder, env=environ, text=True, errors="replace", **pipes)
        ensure(result.returncode == 0, f"`{shlex.join(argv)}` ended with {result.returncode}: {result.stdout[-300:]}")
        return str(result.stdout)

    def order_mistake(self, replica: int, kind: str) -> float:
        """Makes rank 0 of a replica fail at the start of its next step. Returns the time at which it does."""
        known = len(self.records("mistake"))
        (self.folder / f"order.{replica}.{kind}").touch()
        return float(self.until(lambda: self.records("mistake")[known:], kind)[0]["time"])

    # -- watching

    def records(self, kind: str, **fields: object) -> list[Record]:
        """Returns what the ranks have written with programs/records.py."""
        path = self.folder / "records.jsonl"
        complete_lines = path.read_text().split("\n")[:-1] if path.exists() else []
        wanted = ({"kind": kind} | fields).items()
        return [record for record in map(json.loads, complete_lines) if wanted <= record.items()]

    def events(self, kind: Kind) -> list[Event]:
        log = self.folder / "run" / "events.jsonl"
        return [event for event in read_expanded(log) if event.kind is kind] if log.exists() else []

    def until(self, condition: Callable[[], T], what: str) -> T:
        """Returns the first true value of `condition()`. Fails if a launcher exits first."""
        try:
            while True:
                codes = [child.poll() for child in self._children]
                if value := condition():
                    return value
                ensure(set(codes) == {None}, f"ended with {codes} before {what}: {self._tail()}")
                time.sleep(0.1)
        except TimeoutError as error:
            raise TimeoutError(f"{error}, while waiting for {what} in {self.folder.name}") from None

    def exit_code(self) -> int:
        """Waits for the launcher that was started last."""
        return self._children[-1].wait()

    def _tail(self) -> str:
        return (self.folder / "output.log").read_text(errors="replace")[-300:]


def in_turns(
    setup: Setup, starts: Mapping[str, Callable[[Run], None]], measure: Callable[[Run], str], **variables: str
) -> Iterator[Row]:
    """Starts a training for each label, and lets one at a time onto the GPU. Yields what `measure` says of each.

    They import at the same time, which saves time and keeps the imports out of the measurements.
    """
    with contextlib.ExitStack() as stack:
        runs = {label: stack.enter_context(Run(setup.folder / file_name(label), **variables)) for label in starts}
        for label, run in runs.items():
            (run.folder / "hold").touch()
            starts[label](run)
        for run in runs.values():
            with contextlib.suppress(AssertionError):  # it fails again in its turn
                run.until(partial(run.records, "waiting"), "its imports")
        for label, run in runs.items():
            with run:
                (run.folder / "hold").unlink()
                try:
                    row = passed(measure(run), label)
                except AssertionError as error:
                    row = Row("failed", str(error), label)
            yield row
