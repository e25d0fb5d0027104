"""Starts a container and lets its first process in (entrypoint.py): it calls on a socket of this agent's own.

What the runtime prints goes on to where we print. Where no process calls, its last words say why.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import secrets
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from slurm_ft.containers import cgroups
from slurm_ft.containers.diagnosis import check_compatibility, explain_start_failure
from slurm_ft.containers.entrypoint import MAX_PACKET_BYTES, collect_info
from slurm_ft.containers.runtimes import Container
from slurm_ft.processes import die_with_parent
from slurm_ft.slurm import job_signals
from slurm_ft.syscalls import ProcessHandle

ENTRYPOINT = str(Path(__file__).with_name("entrypoint.py"))
OUTPUT_TAIL_CHARS = 4000
"""Characters of what was printed last."""


@dataclass(frozen=True)
class ExecRequest:
    """What the first process is to become. In `argv`, None stands for the number of its socket to us."""

    argv: Sequence[str | None]
    inherited: Mapping[str, str] = field(default_factory=dict)
    own: Mapping[str, str] = field(default_factory=dict)

    def packet(self) -> bytes:
        deaf_to = job_signals.step_warning_signal(os.environ)
        return json.dumps({**self.__dict__, "folder": os.getcwd(), "deaf_to": deaf_to}).encode()


class ContainerProcess:
    """`enter(connection)` is called when the first process is there, `fail(why)` when it will not come. Both are called
    by the loop, later."""

    def __init__(
        self, inside: Container, python: str, order: ExecRequest | None, enter: Callable[[socket.socket], None],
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
            self._start(inside, [*inside.prefix, python, "-I", "-S", ENTRYPOINT, f"@{name}"])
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
            preexec_fn=die_with_parent(os.getpid(), ignored_signal=job_signals.step_warning_signal(os.environ)),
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
        self._printed = (self._printed + text)[-OUTPUT_TAIL_CHARS:]
        if self._order is not None:
            sys.stderr.write(text)
            sys.stderr.flush()

    def _ended(self) -> None:
        self._loop.remove_reader(self._runtime)
        if self._first is None:
            self._read()
            assert self._process is not None
            self._over(explain_start_failure(self._printed, self._process.wait()))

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
            facts = json.loads(connection.recv(MAX_PACKET_BYTES))
            why = check_compatibility(facts, collect_info()) or self._apply_limits()
            if not why and self._order is not None:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MAX_PACKET_BYTES)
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
