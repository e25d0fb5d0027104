"""Starts a zygote (server.py), as a child process or inside a container, and asks it to fork ranks."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from slurm_ft import env
from slurm_ft.node.rank_command import BOOTSTRAP, ZYGOTE, expand_titan, program_index, split_program_flag
from slurm_ft.slurm import job_signals
from slurm_ft.util.processes import die_with_parent, find_host_pid

if TYPE_CHECKING:
    from slurm_ft.agent.containers.process import ContainerProcess
    from slurm_ft.agent.containers.runtimes import Container

PACKET_BYTES = 60_000


class ZygoteSpec(NamedTuple):
    """How to start a zygote. `modules` are the steps of preloader.py. `overrides` is the part of `environment` that
    the user set explicitly, which takes precedence over a container image's variables."""

    command: Sequence[str]
    modules: Sequence[str]
    environment: Mapping[str, str]
    overrides: Mapping[str, str] = {}
    container: Container | None = None
    directory: str | None = None


class ZygoteClient:
    """Starts one zygote, which serves fork requests once its imports have finished.

    `on_pid(rank, pid)` is called when a rank has been forked, and `on_exit(rank, code, at)` when it has exited.
    `on_gone()` is called when the zygote has died along with its ranks. If its container failed to start, `error` holds
    the reason.
    """

    def __init__(
        self,
        spec: ZygoteSpec,
        on_pid: Callable[[int, int], None],
        on_exit: Callable[[int, int, float], None],
        on_gone: Callable[[], None],
    ) -> None:
        self._environment = dict(spec.environment)
        self._on_pid = on_pid
        self._on_exit = on_exit
        self._on_gone = on_gone
        self._socket: socket.socket | None = None
        self._queued: list[tuple[bytes, list[int]]] = []  # requests and their descriptors, while the container starts
        if spec.modules:
            self._queued.append((json.dumps(list(spec.modules)).encode(), []))
        self.error = ""
        self._process: subprocess.Popen[bytes] | ContainerProcess
        if spec.container is None:
            self._spawn(spec)
        else:
            self._start_container(spec, spec.container)

    def _start_container(self, spec: ZygoteSpec, container: Container) -> None:
        # Imported here, because most runs use no container.
        from slurm_ft.agent.containers.environ import split_by_precedence
        from slurm_ft.agent.containers.process import ContainerProcess, ExecRequest
        from slurm_ft.agent.containers.runtimes import container_argv

        defaults, forced = split_by_precedence(self._environment, spec.overrides)
        python, argv = container_argv(spec.command, spec.modules, hooks=self._environment.get(env.HOOKS) != "0")
        request = ExecRequest(argv, defaults, forced)
        self._process = ContainerProcess(container, python, request, self._on_connected, self._on_start_failed)

    def _spawn(self, spec: ZygoteSpec) -> None:
        parent_end, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with child_end:
            self._process = subprocess.Popen(
                zygote_argv(spec.command, child_end.fileno()),
                env=self._environment,
                cwd=spec.directory,
                stdin=subprocess.DEVNULL,
                process_group=0,
                pass_fds=(child_end.fileno(),),
                preexec_fn=die_with_parent(os.getpid(), ignored_signal=job_signals.step_warning_signal(os.environ)),
            )
        self._on_connected(parent_end)

    def _on_connected(self, connection: socket.socket) -> None:
        """Starts reading from the zygote and sends the queued fork requests."""
        self._socket = connection
        connection.setblocking(False)
        asyncio.get_running_loop().add_reader(connection, self._read)
        with contextlib.suppress(ConnectionError):  # _read reports a zygote that has already died
            for packet, descriptors in self._queued:
                socket.send_fds(connection, [packet], descriptors)
        self._queued.clear()

    def _on_start_failed(self, error: str) -> None:
        self.error = error
        self.close()
        self._on_gone()

    def fork(self, rank: int, environment: Mapping[str, str], log: int | str, cpus: Sequence[int]) -> None:
        """Requests a new rank, sending only the variables that differ from the zygote's.

        `log` is a descriptor that stays open until the rank has been forked, or the path of a file for it to open.
        Raises OSError if the zygote has died.
        """
        changed = {name: value for name, value in environment.items() if self._environment.get(name) != value}
        request = json.dumps({"rank": rank, "environment": changed, "log": log, "cpus": list(cpus)}).encode()
        descriptors = [log] if isinstance(log, int) else []
        if self._socket is None:
            self._queued.append((request, descriptors))
        else:
            socket.send_fds(self._socket, [request], descriptors)

    def kill(self) -> None:
        """Kills the zygote, which also kills its ranks and cancels pending fork requests."""
        self._process.kill()
        if self._socket is None:  # without a connection, no EOF will signal the exit
            asyncio.get_running_loop().call_soon(self._on_start_failed, "")

    def close(self) -> None:
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
        self._process.kill()
        self._process.wait()

    def _read(self) -> None:
        assert self._socket is not None
        try:
            packet = self._socket.recv(PACKET_BYTES)
        except BlockingIOError:
            return
        except OSError:
            packet = b""
        if not packet:
            self.close()
            self._on_gone()
            return
        message = json.loads(packet)
        if "code" in message:
            self._on_exit(message["rank"], message["code"], message["at"])
        elif isinstance(self._process, subprocess.Popen):
            self._on_pid(message["rank"], message["pid"])
        else:
            self._on_pid(message["rank"], find_host_pid(self._process.pid, message["pid"]))


def zygote_argv(command: Sequence[str], descriptor: int) -> list[str]:
    """Returns the zygote's argv, which uses the interpreter and interpreter flags of `command`."""
    argv = split_program_flag(expand_titan(command, sys.executable))
    index = program_index(argv)
    assert index is not None, "only a Python program has a zygote"
    return [*argv[:index], ZYGOTE, str(descriptor), BOOTSTRAP, "preload", *argv[index:]]
