"""The agent's end of a zygote (zygote.py): a process of its own here, or the first one of a container."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from slurm_ft.containers import runtimes
from slurm_ft.containers.environ import split_by_precedence
from slurm_ft.containers.process import ContainerProcess, ExecRequest
from slurm_ft.containers.runtimes import Container
from slurm_ft.processes import die_with_parent, find_host_pid
from slurm_ft.rank_command import BOOTSTRAP, ZYGOTE, expand_titan, program_index
from slurm_ft.slurm import job_signals

PACKET_BYTES = 60_000


class ZygoteSpec(NamedTuple):
    """What a zygote is made of: the command, the modules to import ahead, the environment, of which the user has
    `chosen` a part, and the container that it runs in, if in any."""

    command: Sequence[str]
    modules: Sequence[str]
    environment: Mapping[str, str]
    chosen: Mapping[str, str] = {}
    container: Container | None = None


class ZygoteClient:
    """One zygote. It is started at once and forks as soon as its imports are done.

    `on_pid(rank, pid)` tells that a rank was forked, `on_exit(rank, code, at)` how it ended, and `on_gone()`
    that the zygote itself is gone, and all its ranks with it. `why` says then what has kept a container from coming up.
    """

    def __init__(
        self,
        preload: ZygoteSpec,
        on_pid: Callable[[int, int], None],
        on_exit: Callable[[int, int, float], None],
        on_gone: Callable[[], None],
    ) -> None:
        self._environment = dict(preload.environment)
        self._on_pid, self._on_exit, self._on_gone = on_pid, on_exit, on_gone
        self._socket: socket.socket | None = None
        self._waiting: list[bytes] = []  # for the container to come up
        self.why = ""
        self._process: subprocess.Popen[bytes] | ContainerProcess
        if preload.container is None:
            self._start_here(preload)
        else:
            inherited, own = split_by_precedence(self._environment, preload.chosen)
            python, argv = runtimes.container_argv(preload.command, preload.modules)
            order = ExecRequest(argv, inherited, own)
            self._process = ContainerProcess(preload.container, python, order, self._enter, self._stays_away)

    def _start_here(self, preload: ZygoteSpec) -> None:
        near, far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with far:
            self._process = subprocess.Popen(
                zygote_argv(preload.command, preload.modules, far.fileno()),
                env=self._environment,
                stdin=subprocess.DEVNULL,
                process_group=0,
                pass_fds=(far.fileno(),),
                preexec_fn=die_with_parent(os.getpid(), ignored_signal=job_signals.step_warning_signal(os.environ)),
            )
        self._enter(near)

    def _enter(self, connection: socket.socket) -> None:
        """The zygote can be spoken to."""
        self._socket = connection
        connection.setblocking(False)
        asyncio.get_running_loop().add_reader(connection, self._read)
        for request in self._waiting:
            connection.send(request)
        self._waiting.clear()

    def _stays_away(self, why: str) -> None:
        self.why = why
        self.close()
        self._on_gone()

    def fork(self, rank: int, environment: Mapping[str, str], log: str, cpus: Sequence[int]) -> None:
        """Ask for a rank. Only what differs from the zygote's own environment is sent.

        Raises OSError when the zygote is gone.
        """
        changed = {name: value for name, value in environment.items() if self._environment.get(name) != value}
        request = json.dumps({"rank": rank, "environment": changed, "log": log, "cpus": list(cpus)}).encode()
        if self._socket is None:
            self._waiting.append(request)
        else:
            self._socket.send(request)

    def kill(self) -> None:
        """End the zygote, and with it every rank it has forked or was about to fork."""
        self._process.kill()
        if self._socket is None:  # nobody else would tell of its end
            asyncio.get_running_loop().call_soon(self._stays_away, "")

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
        elif isinstance(self._process, ContainerProcess):
            self._on_pid(message["rank"], find_host_pid(self._process.pid, message["pid"]))
        else:
            self._on_pid(message["rank"], message["pid"])


def zygote_argv(command: Sequence[str], modules: Sequence[str], descriptor: int) -> list[str]:
    """The zygote's command line: the program's own Python and flags, then the zygote, then the program."""
    argv = expand_titan(command, sys.executable)
    index = program_index(argv)
    assert index is not None, "only a Python program has a zygote"
    return [*argv[:index], ZYGOTE, str(descriptor), BOOTSTRAP, ",".join(modules), *argv[index:]]
