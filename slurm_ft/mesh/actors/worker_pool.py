"""Forks the workers of one node from a zygote, and follows their connections and exits. host.py owns the pool."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from slurm_ft.agent.zygote.client import ZygoteClient, ZygoteSpec
from slurm_ft.mesh.transport.framing import FramedConnection, Header
from slurm_ft.util.syscalls import ProcessHandle

MAX_PENDING_FORKS = 32
"""The number of typical fork requests that fit in the zygote's socket buffer."""
DRAIN_TIMEOUT = 0.1
"""Seconds to keep reading a dead worker's connection if one of its children holds it open."""
EXIT_TIMEOUT = 5.0
"""Seconds before a worker that has closed its connection is killed."""
KILL_TIMEOUT = 2.0


@dataclass
class WorkerProcess:
    """One incarnation of a worker. A newer one may already have the same local rank, `local`."""

    local: int
    incarnation: int
    pid: int = 0
    handle: ProcessHandle | None = None
    code: int | None = None
    """Its exit code, or None until it has exited."""
    data: FramedConnection | None = None
    control: FramedConnection | None = None
    drained: bool = False
    """Whether all its responses have been read."""
    exit_reported: bool = False
    overdue: bool = False
    """Whether it was still busy when the pool stopped, and was killed."""

    @property
    def is_alive(self) -> bool:
        return self.pid != 0 and self.code is None

    @property
    def is_connected(self) -> bool:
        return self.data is not None and self.control is not None

    def send_signal(self, number: int) -> bool:
        """Sends a signal, and returns whether the worker was there to receive it."""
        return self.handle is not None and self.handle.send_signal(number)

    def kill(self) -> None:
        """Sends SIGKILL. The zygote kills the worker's children."""
        self.send_signal(signal.SIGKILL)


class ForkRequest(NamedTuple):
    """What the zygote needs to fork a worker."""

    environment: dict[str, str]
    log: str
    cpus: list[int]


class WorkerPool:
    """The workers of a node. Indexing with a local rank returns its newest incarnation.

    Args:
        request_for: Returns the request by which a worker is forked.
        on_up: Called when a worker has been forked and has made both its connections.
        on_message: Called with a local rank, and with each message of its current worker.
        on_exit: Called once for each worker that has exited, after its last message.
    """

    def __init__(
        self,
        request_for: Callable[[WorkerProcess], ForkRequest],
        on_up: Callable[[WorkerProcess], None],
        on_message: Callable[[int, Header, bytes], None],
        on_exit: Callable[[WorkerProcess], None],
    ) -> None:
        self._request_for = request_for
        self._on_up = on_up
        self._on_message = on_message
        self._on_exit = on_exit
        self._current: dict[int, WorkerProcess] = {}  # by local rank
        self._forked: list[WorkerProcess] = []  # by the number under which the zygote knows them
        self._fork_queue: deque[WorkerProcess] = deque()
        self._pending_forks = 0

    def __getitem__(self, local: int) -> WorkerProcess:
        return self._current[local]

    # Forking.

    def start_zygote(self, spec: ZygoteSpec, on_lost: Callable[[], None]) -> None:
        """Starts the zygote. Call it before `fork`."""
        self._zygote = ZygoteClient(spec, self._on_forked, self._on_exited, on_lost)

    def fork(self, local: int, incarnation: int) -> None:
        """Starts a new incarnation of a worker, as soon as the zygote can take the request."""
        worker = WorkerProcess(local, incarnation)
        self._current[local] = worker
        self._fork_queue.append(worker)
        self._fork_next()

    def _fork_next(self) -> None:
        while self._fork_queue and self._pending_forks < MAX_PENDING_FORKS:
            worker = self._fork_queue.popleft()
            self._pending_forks += 1
            # Identify the worker by a unique number: its local rank may be reused before its exit is reported.
            number = len(self._forked)
            self._forked.append(worker)
            request = self._request_for(worker)
            try:
                self._zygote.fork(number, request.environment, request.log, request.cpus)
            except BlockingIOError:  # large requests filled the zygote's socket: retry after the next fork
                self._forked.pop()
                self._fork_queue.appendleft(worker)
                self._pending_forks -= 1
                return
            except OSError:
                pass  # the zygote died, which its client reports separately

    def _on_forked(self, number: int, pid: int) -> None:
        worker = self._forked[number]
        worker.pid = pid
        with contextlib.suppress(OSError):  # the worker already exited, which the zygote will report
            worker.handle = ProcessHandle(pid)
        self._pending_forks -= 1
        self._fork_next()
        self._report_if_up(worker)

    # Connections.

    def new_connection(self) -> FramedConnection:
        """Returns the protocol object for a connection from a worker."""
        return FramedConnection(self._from_worker, self._on_disconnect)

    def _from_worker(self, connection: FramedConnection, header: Header, payload: bytes) -> None:
        if header["k"] == "hello":
            self._on_connect(connection, header)
            return
        local = connection.owner
        if local is not None and self._current[local].data is connection:
            self._on_message(local, header, payload)

    def _on_connect(self, connection: FramedConnection, header: Header) -> None:
        worker = self._current.get(header["local"])
        if worker is None or worker.incarnation != header["incarnation"]:
            connection.close()
            return
        if header["role"] == "control":
            worker.control = connection
        else:
            worker.data = connection
            connection.owner = header["local"]
        self._report_if_up(worker)

    def _report_if_up(self, worker: WorkerProcess) -> None:
        if worker.is_alive and worker.is_connected:
            self._on_up(worker)

    def _on_disconnect(self, connection: FramedConnection) -> None:
        local = connection.owner
        if local is None or self._current[local].data is not connection:
            return
        worker = self._current[local]
        worker.drained = True
        if worker.code is None:  # a disconnected worker cannot respond, so it must not appear healthy
            asyncio.get_running_loop().call_later(EXIT_TIMEOUT, worker.kill)
        else:
            self._report_exit(worker)

    # Exits.

    def _on_exited(self, number: int, code: int, at: float) -> None:
        worker = self._forked[number]
        worker.code = code
        if worker.handle is not None:
            worker.handle.close()
            worker.handle = None
        if worker.data is None:
            worker.drained = True
        if worker.drained:
            self._report_exit(worker)
        if not worker.exit_reported:
            asyncio.get_running_loop().call_later(DRAIN_TIMEOUT, self._report_exit, worker)

    def _report_exit(self, worker: WorkerProcess) -> None:
        if not worker.exit_reported:
            worker.exit_reported = True
            self._on_exit(worker)

    async def stop(self, grace: float) -> None:
        """Closes all connections, which makes idle workers exit, and kills the rest after `grace` seconds."""
        for worker in self._forked:
            for connection in (worker.data, worker.control):
                if connection is not None:
                    connection.close()
        await self._wait_for_exits(grace)
        for worker in self._forked:
            worker.overdue = worker.data is not None and worker.code is None
            worker.kill()
        await self._wait_for_exits(KILL_TIMEOUT)
        with contextlib.suppress(OSError):
            self._zygote.kill()

    async def _wait_for_exits(self, seconds: float) -> None:
        deadline = asyncio.get_running_loop().time() + seconds
        while any(worker.is_alive for worker in self._forked):
            if asyncio.get_running_loop().time() > deadline:
                return
            await asyncio.sleep(0.01)
