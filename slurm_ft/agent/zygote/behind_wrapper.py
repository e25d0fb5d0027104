"""The zygote of a process that the agent does not start itself: one behind a wrapper or a launcher.

That process connects, and describes itself (train/preload/stand_in.py). If its imports would have had the same result
as the zygote's, a forked child takes over its files, variables and limits, and runs the program. The child is killed
when the stand-in dies.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import fcntl
import gc
import json
import os
import resource
import select
import signal
import socket
import sys
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from slurm_ft import env
from slurm_ft.agent.zygote.preloader import RANK_VARIABLES
from slurm_ft.train.preload import stand_in
from slurm_ft.train.preload.packages import DRAWS_ONCE, LATE_VARIABLES, is_own, is_read_natively
from slurm_ft.util import procfs
from slurm_ft.util.processes import die_with_parent

JOB_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
"""Slurm sends these to all processes. The zygote must survive them, because its children die with it."""
SHOWN_VARIABLES = (env.ATTEMPT, env.REPLICA)
ROOM = "0" * 10
"""The zygote's value of those variables, which a child overwrites."""


class WrappedZygote:
    """Serves the stand-ins of one program.

    Args:
        agent: The connection to the agent, with which the zygote exits.
        environment: The zygote's variables before its imports.
        read: The variables that the imports have read.
    """

    def __init__(self, agent: socket.socket, environment: Mapping[str, str], read: Collection[str]) -> None:
        self._agent = agent
        self._environment = environment
        self._read = read
        self._opened_by_imports = procfs.descriptors().keys() - {0, 1, 2, agent.fileno()}
        self._children: dict[int, socket.socket | None] = {}  # None once the stand-in has died
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._wakeup, self._wakeup_writer = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)

    def serve(self, address: str, library_path: Sequence[str]) -> dict[str, Any] | None:
        """Returns the request in each child, once that has taken over. Returns None in the zygote."""
        if own := [name for name, module in list(sys.modules.items()) if is_own(module, library_path)]:
            _say(f"the imports include your module {own[0]}, which each rank must run itself")
            return None
        for number in JOB_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        # A child's signals wait until it has the stand-in's actions and mask.
        signal.pthread_sigmask(signal.SIG_SETMASK, stand_in.FORWARDED)
        signal.set_wakeup_fd(self._wakeup_writer.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda number, frame: None)
        self._listener.bind(f"\0{address}")
        self._listener.listen(128)
        _say("ready for restarts")
        while True:
            connections = filter(None, self._children.values())
            ready = _wait_for_input([self._agent, self._listener, self._wakeup, *connections])
            if self._agent in ready:
                return None
            self._reap(ready)
            if self._listener in ready and (request := self._accept()):
                return request

    def _reap(self, ready: Collection[socket.socket]) -> None:
        """Sends the exit codes of children to their stand-ins, and kills the children whose stand-in has died."""
        with contextlib.suppress(BlockingIOError):
            self._wakeup.recv(4096)
        for pid, connection in list(self._children.items()):
            ended = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            is_orphan = connection in ready
            has_failed = ended is not None and ended.si_status != 0
            if is_orphan or has_failed:
                # Before reaping, while the PID cannot be reused. Its group does not exist until it has called setsid().
                os.kill(pid, signal.SIGKILL)
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(pid, signal.SIGKILL)  # data loader workers
            if ended is not None:
                code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
                del self._children[pid]
                if connection is not None:
                    with connection, contextlib.suppress(OSError):
                        connection.send(str(code).encode())
            elif is_orphan and connection is not None:
                connection.close()
                self._children[pid] = None

    def _accept(self) -> dict[str, Any] | None:
        """Forks a child for a new stand-in. Returns its request in that child, and None in the zygote.

        Closing the connection makes the stand-in run its program itself.
        """
        connection, _ = self._listener.accept()
        descriptors: list[int] = []
        try:
            if not stand_in.peer_is_same_user(connection):
                raise PermissionError("it belongs to another user")
            packet, descriptors, _, _ = socket.recv_fds(connection, stand_in.PACKET_BYTES, stand_in.MAX_DESCRIPTORS)
            request: dict[str, Any] = json.loads(packet)
            if difference := self._find_difference(request, descriptors):
                raise ValueError(f"its {difference} differs")
            zygote = os.getpid()
            pid = os.fork()
        except (OSError, ValueError) as error:
            _say(f"a process imports its packages itself: {error}")
            connection.close()
        else:
            if not pid:
                self._become(request, descriptors, connection, zygote)
                if DRAWS_ONCE not in sys.modules:  # an import was unsafe
                    request["draws"] = 0
                return request
            self._children[pid] = connection
        for descriptor in descriptors:
            os.close(descriptor)
        return None

    def _find_difference(self, request: Mapping[str, Any], descriptors: Sequence[int]) -> str | None:
        """Returns the name of a property of the stand-in that a child could not take over, or None."""
        theirs = request["environment"]
        for name in sorted({*theirs, *self._environment}):
            is_reset = RANK_VARIABLES.fullmatch(name) or LATE_VARIABLES.fullmatch(name)
            matters = (name in self._read or is_read_natively(name)) and not is_reset
            if matters and theirs.get(name) != self._environment.get(name):
                return name
        for name, value in stand_in.fixed_properties().items():
            if request["fixed"].get(name) != value:
                return name
        for limit, (_, wanted) in request["limits"]:
            _, allowed = resource.getrlimit(limit)
            if allowed != resource.RLIM_INFINITY and not 0 <= wanted <= allowed:
                return "resource limit"
        clashes = self._opened_by_imports.intersection(request["descriptors"])
        if clashes or len(descriptors) != len(request["descriptors"]):
            return "set of open files"
        return None

    def _sockets(self) -> list[socket.socket]:
        return [self._agent, self._listener, self._wakeup, self._wakeup_writer, *filter(None, self._children.values())]

    def _become(
        self, request: Mapping[str, Any], descriptors: Sequence[int], connection: socket.socket, zygote: int
    ) -> None:
        """Gives a newly forked child the stand-in's files, variables, limits and signal settings."""
        die_with_parent(zygote)()
        os.setsid()
        signal.set_wakeup_fd(-1)
        for each in self._sockets():
            each.close()
        # The stand-in does not run the program once it has this answer, and this process does not without it.
        with connection:
            connection.send(str(os.getpid()).encode())
        _move_descriptors(descriptors, request["descriptors"])
        self._adopt_environment(request["environment"])
        os.umask(request["umask"])
        os.sched_setaffinity(0, request["cpus"])
        for limit, values in request["limits"]:
            resource.setrlimit(limit, values)
        for number in stand_in.CATCHABLE:
            if number in request["ignored"]:
                signal.signal(number, signal.SIG_IGN)
            elif signal.getsignal(number) is signal.SIG_IGN or number == signal.SIGCHLD:
                signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])
        atexit.register(gc.unfreeze)  # see server.py

    def _adopt_environment(self, theirs: Mapping[str, str]) -> None:
        """Takes the stand-in's variables, and keeps those that the imports have set."""
        set_by_imports = {}
        for name, value in os.environ.items():
            before = self._environment.get(name)
            if value != before and theirs.get(name) == before:
                set_by_imports[name] = value
        os.environ.clear()
        os.environ.update({**theirs, **set_by_imports})
        _show_attempt()


def _wait_for_input(sockets: Sequence[socket.socket]) -> list[socket.socket]:
    poller = select.poll()  # select() fails on a descriptor above 1023
    for each in sockets:
        poller.register(each, select.POLLIN)
    ready = dict(poller.poll())
    return [each for each in sockets if each.fileno() in ready]


def _say(text: str) -> None:
    with contextlib.suppress(OSError):  # a full disk must not end the zygote, and with it its children
        os.write(2, os.fsencode(f"slurm-ft zygote of {sys.argv[-1]}: {text}\n"))


def _move_descriptors(received: Sequence[int], numbers: Sequence[int]) -> None:
    """Gives the stand-in's files their numbers, which some of the received descriptors may have now."""
    above = max([2, *received, *numbers]) + 1
    moved = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, above) for descriptor in received]
    for descriptor in received:
        os.close(descriptor)
    for descriptor, number in zip(moved, numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)


def _show_attempt() -> None:
    """Writes the attempt into /proc/self/environ, by which the agent finds what is left of it (leftovers.py)."""
    with open("/proc/self/stat") as stat:
        start, end = map(int, stat.read().rpartition(")")[2].split()[47:49])
    block = ctypes.string_at(start, end - start) if start else b""
    for name in SHOWN_VARIABLES:
        offset = block.find(f"{name}={ROOM}".encode())
        value = os.environ.get(name, "").encode().ljust(len(ROOM), b"\0")
        if offset >= 0:
            ctypes.memmove(start + offset + len(name) + 1, value, len(ROOM))
