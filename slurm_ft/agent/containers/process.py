"""Starts a container and performs the handshake with its first process (entrypoint.py).

The runtime's output is copied to stderr. If the entrypoint never connects, the end of that output explains why.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from slurm_ft.agent.containers import cgroups
from slurm_ft.agent.containers.diagnosis import check_compatibility, explain_start_failure
from slurm_ft.agent.containers.entrypoint import MAX_PACKET_BYTES, collect_info
from slurm_ft.agent.containers.runtimes import Container
from slurm_ft.slurm import job_signals
from slurm_ft.util import secrets
from slurm_ft.util.processes import die_with_parent
from slurm_ft.util.syscalls import ProcessHandle

ENTRYPOINT = str(Path(__file__).with_name("entrypoint.py"))
OUTPUT_TAIL_CHARS = 4000
"""Characters of the runtime's most recent output to keep for error messages."""


@dataclass(frozen=True)
class ExecRequest:
    """The command for the entrypoint to exec.

    None in `argv` stands for the descriptor of its socket. The image's variables override `inherited`, and `own`
    overrides the image's. The field names are sent as JSON keys.
    """

    argv: Sequence[str | None]
    inherited: Mapping[str, str] = field(default_factory=dict)
    own: Mapping[str, str] = field(default_factory=dict)

    def serialize(self) -> bytes:
        ignored_signal = job_signals.step_warning_signal(os.environ)
        return json.dumps({**self.__dict__, "folder": os.getcwd(), "deaf_to": ignored_signal}).encode()


class ContainerProcess:
    """A container started by this process. The event loop calls `on_ready(connection)` after the handshake, or
    `on_error(reason)` if the container fails to start."""

    def __init__(
        self, container: Container, python: str, request: ExecRequest | None, on_ready: Callable[[socket.socket], None],
        on_error: Callable[[str], None],
    ) -> None:  # fmt: skip
        """If `request` is None, the container is only probed and runs no command."""
        self._request = request
        self._on_ready = on_ready
        self._on_error = on_error
        self._leaves_cgroup = container.leaves_cgroup
        self.pid = 0
        """The host PID of the container's first process."""
        self._entrypoint: ProcessHandle | None = None
        self._output_tail = ""
        self._process: subprocess.Popen[bytes] | None = None
        self._loop = asyncio.get_running_loop()
        self._listener = socket.socket(
            socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
        )
        name = f"slurm-ft-{secrets.token_hex(12)}"
        self._listener.bind(f"\0{name}")
        self._listener.listen(1)
        if container.error:
            self._loop.call_soon(self._fail, container.error)
            return
        try:
            self._start(container, [*container.prefix, python, "-I", "-S", ENTRYPOINT, f"@{name}"])
        except OSError as error:
            self._loop.call_soon(self._fail, f"cannot start `{container.prefix[0]}`: {error.strerror}")

    def _start(self, container: Container, argv: Sequence[str]) -> None:
        self._process = subprocess.Popen(
            argv,
            env=container.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            process_group=0,
            preexec_fn=die_with_parent(os.getpid(), ignored_signal=job_signals.step_warning_signal(os.environ)),
        )
        assert self._process.stdout is not None
        self._output_fd = self._process.stdout.fileno()
        os.set_blocking(self._output_fd, False)
        self._runtime = ProcessHandle(self._process.pid)
        self._loop.add_reader(self._output_fd, self._read_output)
        self._loop.add_reader(self._runtime, self._on_runtime_exit)
        self._loop.add_reader(self._listener, self._accept)

    def _read_output(self) -> None:
        try:
            data = os.read(self._output_fd, 65536)
        except BlockingIOError:
            return
        if not data:
            self._loop.remove_reader(self._output_fd)
        text = data.decode(errors="replace")
        self._output_tail = (self._output_tail + text)[-OUTPUT_TAIL_CHARS:]
        if self._request is not None:
            sys.stderr.write(text)
            sys.stderr.flush()

    def _on_runtime_exit(self) -> None:
        self._loop.remove_reader(self._runtime)
        if self._entrypoint is None:
            self._read_output()
            assert self._process is not None
            self._fail(explain_start_failure(self._output_tail, self._process.wait()))

    def _accept(self) -> None:
        connection, _ = self._listener.accept()
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
        self.pid, uid, _ = struct.unpack("3i", credentials)
        if uid != os.getuid():
            connection.close()
            self._fail(f"the container runs as UID {uid}, but must run as your UID {os.getuid()}")
            return
        with contextlib.suppress(ProcessLookupError):
            self._entrypoint = ProcessHandle(self.pid)
        self._close_listener()
        self._loop.add_reader(connection, self._handshake, connection)

    def _handshake(self, connection: socket.socket) -> None:
        """Checks the entrypoint's description of the container, and sends it the command to exec."""
        self._loop.remove_reader(connection)
        try:
            info = json.loads(connection.recv(MAX_PACKET_BYTES))
            reason = check_compatibility(info, collect_info())
            if reason is None:
                reason = self._apply_limits()
            if reason is None and self._request is not None:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MAX_PACKET_BYTES)
                connection.send(self._request.serialize())
        except (OSError, ValueError) as error:
            reason = f"the handshake with the container failed: {error}"
        if reason:
            connection.close()
            self._fail(reason)
        else:
            self._on_ready(connection)

    def _apply_limits(self) -> str | None:
        """Puts the container under the job step's resource limits. Returns why that has failed, or None."""
        try:
            if self._leaves_cgroup:
                cgroups.adopt(self.pid)
        except OSError as error:
            return f"cannot move the container into the job step's cgroup: {error}"
        return None

    def _fail(self, reason: str) -> None:
        self._close_listener()
        self._on_error(reason)

    def _close_listener(self) -> None:
        self._loop.remove_reader(self._listener)
        self._listener.close()

    def kill(self) -> None:
        """Kills the container's first process, which stops the container, and the runtime's process."""
        if self._entrypoint is not None:
            self._entrypoint.send_signal(signal.SIGKILL)
        if self._process is not None:
            self._process.kill()

    def wait(self) -> None:
        """Waits for the runtime's process to exit and closes all descriptors."""
        if self._listener.fileno() >= 0:
            self._close_listener()
        if self._process is None:
            return
        self._loop.remove_reader(self._output_fd)
        self._loop.remove_reader(self._runtime)
        self._process.wait()
        assert self._process.stdout is not None
        self._process.stdout.close()
        self._runtime.close()
        if self._entrypoint is not None:
            self._entrypoint.close()
        self._process = self._entrypoint = None
