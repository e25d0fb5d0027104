"""Starts a container and lets its first process in (container_entry.py): it calls on a socket of this agent's own.

What the runtime prints goes on to where we print. Where no process calls, its last words say why.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import secrets
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from slurm_ft.agent import cgroups, container
from slurm_ft.agent.container import Container
from slurm_ft.agent.container_entry import MOST_BYTES, facts_here
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.gpus import all_gpus
from slurm_ft.paths import RunPaths
from slurm_ft.processes import die_with_parent
from slurm_ft.slurm import job_signals
from slurm_ft.syscalls import ProcessHandle

ENTRY = str(Path(__file__).with_name("container_entry.py"))
KEPT = 4000
"""Characters of what was printed last."""


@dataclass(frozen=True)
class Order:
    """What the first process is to become. In `argv`, None stands for the number of its socket to us."""

    argv: Sequence[str | None]
    inherited: Mapping[str, str] = field(default_factory=dict)
    own: Mapping[str, str] = field(default_factory=dict)

    def packet(self) -> bytes:
        deaf_to = job_signals.step_warning_signal(os.environ)
        return json.dumps({**self.__dict__, "folder": os.getcwd(), "deaf_to": deaf_to}).encode()


class Entrance:
    """`enter(connection)` is called when the first process is there, `fail(why)` when it will not come. Both are called
    by the loop, later."""

    def __init__(
        self, inside: Container, python: str, order: Order | None, enter: Callable[[socket.socket], None],
        fail: Callable[[str], None],
    ) -> None:  # fmt: skip
        """Without an `order` the container is only looked at."""
        self._order, self._enter, self._fail = order, enter, fail
        self._leaves_cgroup = inside.leaves_cgroup
        self.pid = 0
        """The first process, by its number here."""
        self._first: ProcessHandle | None = None
        self._printed = ""
        self._process: subprocess.Popen[bytes] | None = None
        self._loop = asyncio.get_running_loop()
        self._door = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        name = f"slurm-ft-{secrets.token_hex(12)}"
        self._door.bind(f"\0{name}")
        self._door.listen(1)
        if inside.why:
            self._loop.call_soon(self._over, inside.why)
            return
        try:
            self._start(inside, [*inside.prefix, python, "-I", "-S", ENTRY, f"@{name}"])
        except OSError as error:
            self._loop.call_soon(self._over, f"`{inside.prefix[0]}` cannot be started: {error.strerror}")

    def _start(self, inside: Container, argv: Sequence[str]) -> None:
        self._process = subprocess.Popen(
            argv,
            env=inside.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            process_group=0,
            preexec_fn=die_with_parent(os.getpid(), unheard=job_signals.step_warning_signal(os.environ)),
        )
        assert self._process.stdout is not None
        self._words = self._process.stdout.fileno()
        os.set_blocking(self._words, False)
        self._runtime = ProcessHandle(self._process.pid)
        self._loop.add_reader(self._words, self._read)
        self._loop.add_reader(self._runtime, self._ended)
        self._loop.add_reader(self._door, self._accept)

    def _read(self) -> None:
        try:
            data = os.read(self._words, 65536)
        except BlockingIOError:
            return
        if not data:
            self._loop.remove_reader(self._words)
        text = data.decode(errors="replace")
        self._printed = (self._printed + text)[-KEPT:]
        if self._order is not None:
            sys.stderr.write(text)
            sys.stderr.flush()

    def _ended(self) -> None:
        self._loop.remove_reader(self._runtime)
        if self._first is None:
            self._read()
            assert self._process is not None
            self._over(sentence(self._printed, self._process.wait()))

    def _accept(self) -> None:
        connection, _ = self._door.accept()
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
        self.pid, user, _ = struct.unpack("3i", credentials)
        if user != os.getuid():
            connection.close()
            self._over(f"the container runs as user {user}, and this is user {os.getuid()}")
            return
        with contextlib.suppress(ProcessLookupError):
            self._first = ProcessHandle(self.pid)
        self._close_door()
        self._loop.add_reader(connection, self._greet, connection)

    def _greet(self, connection: socket.socket) -> None:
        """It has told of itself, and is told what to become."""
        self._loop.remove_reader(connection)
        try:
            facts = json.loads(connection.recv(MOST_BYTES))
            why = unfit(facts, facts_here()) or self._apply_limits()
            if not why and self._order is not None:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MOST_BYTES)
                connection.send(self._order.packet())
        except (OSError, ValueError) as error:
            why = f"its first process cannot be told what to do: {error}"
        if why:
            connection.close()
            self._over(why)
        else:
            self._enter(connection)

    def _apply_limits(self) -> str:
        """Put the container under the job step's limits. Returns why that failed, or ''."""
        try:
            if self._leaves_cgroup:
                cgroups.adopt(self.pid)
        except OSError as error:
            return f"it cannot be moved into the job step's cgroup: {error}"
        return ""

    def _over(self, why: str) -> None:
        self._close_door()
        self._fail(why)

    def _close_door(self) -> None:
        self._loop.remove_reader(self._door)
        self._door.close()

    def kill(self) -> None:
        """End the container: its first process, with which it ends, and whoever stands for it here."""
        if self._first is not None:
            self._first.send_signal(signal.SIGKILL)
        if self._process is not None:
            self._process.kill()

    def wait(self) -> None:
        """Return when nobody stands for it here any more; give back what it has taken."""
        if self._door.fileno() >= 0:
            self._close_door()
        if self._process is None:
            return
        self._loop.remove_reader(self._words)
        self._loop.remove_reader(self._runtime)
        self._process.wait()
        assert self._process.stdout is not None
        self._process.stdout.close()
        self._runtime.close()
        if self._first is not None:
            self._first.close()
        self._process = self._first = None


LOOK_WITHIN = 20.0
"""Seconds for a container to come up before a run begins; less than a run on this machine has to start
(submit/local_run.py). An image that has to be fetched may take longer, and the ranks wait for it."""


def look_into_container(spec: RunSpec, paths: RunPaths, host: str) -> None:
    """Try a run's container on this host before there are ranks. Raises UsageError where none could run in it."""
    if spec.replica.image:
        platform = next((gpu.platform for gpu in all_gpus()), "")
        inside = container.container_of(spec, paths, host, f"slurm-ft-look-{os.getpid()}", platform)
        python, _ = container.argv_inside(spec.replica.command, ())
        asyncio.run(look(inside, python))


async def look(inside: Container, python: str) -> None:
    answer: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def enter(connection: socket.socket) -> None:
        connection.close()
        answer.set_result("")

    def fail(why: str) -> None:
        if not answer.done():
            answer.set_result(why)

    entrance = Entrance(inside, python, None, enter, fail)
    try:
        why = await asyncio.wait_for(answer, LOOK_WITHIN)
    except TimeoutError:
        return
    finally:
        entrance.kill()
        entrance.wait()
    if why:
        raise UsageError(f"no rank can run in this container: {why}", "see docs/containers.md")


OLDEST_PYTHON = (3, 10)


def unfit(facts: Mapping[str, Any], here: Mapping[str, Any]) -> str:
    """What stands against a container that has told this of itself, in words; `here` is the same of the host."""
    version = tuple(facts["python"])
    if version < OLDEST_PYTHON:
        return f"the image's Python is {'.'.join(map(str, version))}, and slurm-ft needs 3.10 or newer there"
    if facts["files"] == here["files"]:
        return "its runtime has started no container; Slurm does so where its oci.conf is missing"
    if facts["shm"] != here["shm"]:
        return "the container hides the host's /dev/shm, by which the processes of a host talk"
    return ""


WORDS = (
    (r"(?i)exec format error|architecture .* could not run", "the image is made for another processor"),
    (r"(?i)no such image|image not known|could not open image|manifest unknown|unauthorized|initializing source|"
     r"pinging container registry|failed to import", "the image cannot be had: "),
    (r"python[\w.]*\W.*(not found|no such file)", "the image has no Python of the name that the command begins with"),
    (r"oci\.conf|RunTime\w+ never configured", "Slurm has no runtime for containers here: its oci.conf lacks one"),
    (r"unrecognized option '--container-image", "Slurm has no Pyxis here"),
    (r"^slurm-ft: ", ""),
)  # fmt: skip
"""What runtimes and container_entry.py print, and what it means; with a colon or nothing, what was printed follows."""


def sentence(printed: str, code: int) -> str:
    """Why a container has not come up, from what its runtime has printed."""
    lines = [line.strip() for line in printed.splitlines() if line.strip()]
    for pattern, meaning in WORDS:
        if found := next((line for line in lines if re.search(pattern, line)), ""):
            return meaning + (re.sub(r"^(slurm-ft|Error|FATAL): +", "", found) if meaning[-2:] in ("", ": ") else "")
    return lines[-1] if lines else f"its runtime exited with code {code}"
