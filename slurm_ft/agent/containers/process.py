"""Starts a container and performs the handshake with its first process (entrypoint.py).

The runtime's output is copied to stderr. If the entrypoint never connects, the end of that output explains why.

A Podman container must stay within the limits of the job step. Only crun can start one without a cgroup of its own
(`--cgroups=disabled`). With any OCI runtime the agent can move the container's first process back into its own cgroups,
before that process forks a rank. Slurm's limits, accounting and signals then apply as they do without a container. If
the process cannot be moved, the run stops with an error.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from slurm_ft.agent.containers.entrypoint import MAX_PACKET_BYTES, collect_info
from slurm_ft.agent.containers.runtimes import Container
from slurm_ft.slurm import job_signals
from slurm_ft.util import procfs, secrets
from slurm_ft.util.processes import die_with_parent
from slurm_ft.util.syscalls import ProcessHandle

ENTRYPOINT = str(Path(__file__).with_name("entrypoint.py"))
OUTPUT_TAIL_CHARS = 4000
"""Characters of the runtime's most recent output to keep for error messages."""

OLDEST_PYTHON = (3, 10)

KNOWN_ERRORS = (
    (r"(?i)exec format error|architecture .* could not run", "the image is built for another CPU architecture"),
    (r"(?i)no such image|image not known|could not open image|manifest unknown|unauthorized|initializing source|"
     r"pinging container registry|failed to import", "cannot load the image: "),
    (r"python[\w.]*\W.*(not found|no such file)", "the image has no Python under the name used in the command"),
    (r"oci\.conf|RunTime\w+ never configured", "Slurm's oci.conf does not configure a container runtime"),
    (r"unrecognized option '--container-image", "Slurm's Pyxis plugin is not installed"),
    (r"^slurm-ft: ", ""),
)  # fmt: skip
"""Patterns in the output of a runtime or the entrypoint, each with an explanation. The matching line is appended to
an explanation that is empty or ends in a colon."""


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
                adopt_into_cgroups(self.pid)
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


# --- The job step's cgroups -------------------------------------------------------------------------------------------


def adopt_into_cgroups(pid: int) -> None:
    """Gives a process the cgroups and CPU affinity of the calling process. Raises OSError."""
    current = procfs.cgroups(pid)
    for controllers, path in procfs.cgroups(os.getpid()).items():
        if current.get(controllers) != path:  # a rootless runtime usually cannot leave the step's cgroup
            (_cgroup_directory(controllers, path) / "cgroup.procs").write_text(str(pid))
    os.sched_setaffinity(pid, os.sched_getaffinity(0))  # before Linux 6.2, entering a cpuset resets the affinity


def _cgroup_directory(controllers: str, path: str) -> Path:
    """Returns where a cgroup is in the file system. A mount may show only a subtree of its hierarchy."""
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        mount, _, source = line.partition(" - ")
        root, mount_point = mount.split()[3:5]
        kind, *_, options = source.split()
        is_v1 = kind == "cgroup" and set(controllers.split(",")) <= set(options.split(","))
        if (is_v1 if controllers else kind == "cgroup2") and Path(path).is_relative_to(root):
            return Path(mount_point) / Path(path).relative_to(root)
    raise FileNotFoundError(f"the cgroup {controllers}:{path} is not mounted")


# --- Explaining a failure ---------------------------------------------------------------------------------------------


def check_compatibility(container_info: Mapping[str, Any], host_info: Mapping[str, Any]) -> str | None:
    """Returns why ranks cannot run in a container, or None. Both arguments come from `entrypoint.collect_info`."""
    version = tuple(container_info["python"])
    if version < OLDEST_PYTHON:
        return f"the image's Python is {'.'.join(map(str, version))}, but slurm-ft needs 3.10 or newer"
    if container_info["files"] == host_info["files"]:
        return "the command ran outside a container, which happens when Slurm has no oci.conf"
    if container_info["shm"] != host_info["shm"]:
        return "the container does not share the host's /dev/shm, which ranks need to communicate"
    return None


def explain_start_failure(output: str, code: int) -> str:
    """Returns a one-line explanation of a failed container start, given the runtime's output and exit code."""
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    for pattern, meaning in KNOWN_ERRORS:
        matches = [line for line in lines if re.search(pattern, line)]
        if not matches:
            continue
        quotes_line = not meaning or meaning.endswith(": ")
        if quotes_line:
            return meaning + re.sub(r"^(slurm-ft|Error|FATAL): +", "", matches[0])
        return meaning
    return lines[-1] if lines else f"the container runtime exited with code {code}"
