"""Runs the replicas of a training as local processes, with a real Lighthouse.

Ranks are forked from a forkserver that has imported everything, so they start in milliseconds. They report over the
same kind of socket that an agent listens on, so tests can wait for events.
"""

from __future__ import annotations

import contextlib
import gc
import json
import multiprocessing
import os
import select
import signal
import socket
import threading
import time
import traceback
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from multiprocessing.connection import wait
from typing import Any

from slurm_ft.agent.network import free_port
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.replicas.watching import watch_torchft
from slurm_ft.wire.channel import make_keys
from tests.support.waiting import STARTUP, WaitTimeout

DEADLINE = STARTUP
NEVER_MS = 600_000
"""The default heartbeat and join timeouts. They outlast a test, so no quorum leaves out a replica that only stalls."""
EXPIRY_MS = 5000
"""The heartbeat timeout of a test that needs a quorum after a replica has died or exited."""
QUICK_EXPIRY_MS = 1000
"""The same, if each quorum needs all replicas. A late heartbeat then only delays it."""
Event = dict[str, Any]

CONTEXT = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload(
    [
        "slurm_ft.train.patches.torchtitan_compat",
        "slurm_ft.train.config_registry",
        "torchft.local_sgd",
        "torch._dynamo",
        "slurm_ft.train.replicas.optimizer.replicated",
        "typeguard",  # torchtitan's parser of options imports it in each rank
    ]
)


class Agent:
    """Receives the ranks' packets into `events`, and adds `replica` and `attempt` to each."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self._changed = threading.Condition()
        self._servers: list[socket.socket] = []
        self._connections: dict[int, socket.socket] = {}
        self._open: dict[socket.socket, dict[str, int]] = {}

    def listen(self, **identity: int) -> str:
        """Opens a socket for one rank, and returns the value for SLURM_FT_SOCKET."""
        name = f"slurm-ft-test-{uuid.uuid4().hex}"
        server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        server.bind("\0" + name)
        server.listen(4)
        self._servers.append(server)
        threading.Thread(target=self._serve, args=(server, identity), daemon=True).start()
        return "@" + name

    def _serve(self, server: socket.socket, identity: dict[str, int]) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = server.accept()
                self._connections[identity["replica"]] = connection
                with self._changed:
                    self._open[connection] = identity
                threading.Thread(target=self._receive, args=(connection,), daemon=True).start()

    def _receive(self, connection: socket.socket) -> None:
        poller = select.poll()
        poller.register(connection, select.POLLIN)
        while True:
            poller.poll()
            with self._changed:
                if not self._read(connection):
                    del self._open[connection]
                    connection.close()
                    return

    def _read(self, connection: socket.socket) -> bool:
        """Adds the packets that have arrived, and returns whether more can follow. The caller holds the lock."""
        while True:
            try:
                packet = connection.recv(65536, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return True
            except ConnectionResetError:  # The rank has left a command unread. Its last packets come after this error.
                continue
            if not packet:
                return False
            self.events.append({**json.loads(packet), **self._open[connection]})
            if self.events[-1]["type"] == "donor":  # the rank would wait seconds for the reply
                with contextlib.suppress(OSError):
                    connection.send(json.dumps({"type": "donor", "exists": True, "replica_0": None}).encode())
            self._changed.notify_all()

    def catch_up(self) -> None:
        """Adds the packets that the receiving threads have not read yet."""
        with self._changed:
            for connection in self._open:
                self._read(connection)

    def send(self, replica: int, **command: object) -> None:
        """Sends a command to the newest rank of a replica."""
        self._connections[replica].send(json.dumps(command).encode())

    def wait(self, wanted: Callable[[Event], bool], seconds: float = DEADLINE, count: int = 1) -> list[Event]:
        """Waits until `count` events match, and returns all matches."""
        deadline = time.monotonic() + seconds
        with self._changed:
            while len(matches := [event for event in self.events if wanted(event)]) < count:
                left = deadline - time.monotonic()
                if left <= 0:
                    tail = "\n".join(map(str, self.events[-12:]))
                    raise WaitTimeout(f"{len(matches)} of {count} events within {seconds} s; the last were:\n{tail}")
                self._changed.wait(left)
            return matches

    def close(self) -> None:
        for server in self._servers:
            # A blocked accept() is woken by shutdown, not by close.
            with contextlib.suppress(OSError):
                server.shutdown(socket.SHUT_RDWR)
            server.close()


class Run:
    """One run: a Lighthouse, a folder, and the replicas that were started."""

    def __init__(self, folder: Any, replicas: int, **lighthouse: int) -> None:
        from torchft.coordination import LighthouseServer

        settings = {
            "min_replicas": 1,
            "join_timeout_ms": NEVER_MS,
            "quorum_tick_ms": 10,
            "heartbeat_timeout_ms": NEVER_MS,
        }
        self.environment: dict[str, str] = {}  # further variables for the ranks
        self.lighthouse = LighthouseServer(bind="127.0.0.1:0", **{**settings, **lighthouse})
        port = self.lighthouse.address().rpartition(":")[2]
        self.url = f"http://127.0.0.1:{port}"
        self.folder = folder
        self.replicas = replicas
        paths = RunPaths(folder)
        paths.create()
        make_keys(paths)
        self.agent = Agent()
        self.processes: list[Any] = []
        self._starts = 0
        self._ports = contextlib.ExitStack()
        self._attempts: Counter[int] = Counter()

    def start(
        self, work: Callable[..., None], *arguments: Any, replica: int, ranks: int = 1, host: str = ""
    ) -> list[Any]:
        """Start all ranks of a replica, on a `host` of their own unless one is named; `work(*arguments)` runs in each.
        Returns their processes."""
        self._starts += 1
        self._attempts[replica] += 1
        port = free_port(self._ports)
        started = []
        for rank in range(ranks):
            environment = self.environment | {
                "RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": str(ranks),
                "LOCAL_WORLD_SIZE": str(ranks), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port),
                "TORCHFT_LIGHTHOUSE": self.url, "REPLICA_GROUP_ID": str(replica),
                "NUM_REPLICA_GROUPS": str(self.replicas), "SLURM_FT_RUN": str(self.folder),
                "SLURM_FT_REPLICA": str(replica), "SLURM_FT_ATTEMPT": str(self._attempts[replica]),
                "SLURM_FT_SOCKET": self.agent.listen(replica=replica, attempt=self._starts, rank=rank),
                "SLURM_FT_HOST": host or f"host{self._starts}",
            }  # fmt: skip
            log = os.path.join(self.folder, f"{replica}.{self._starts}.{rank}.log")
            process = CONTEXT.Process(target=_child, args=(environment, log, work, arguments), daemon=True)
            process.start()
            started.append(process)
        self.processes += started
        return started

    def log(self, replica: int) -> str:
        """All output of a replica, attempt by attempt."""
        names = sorted(name for name in os.listdir(self.folder) if name.startswith(f"{replica}."))
        texts = []
        for name in names:
            with open(os.path.join(self.folder, name), errors="replace") as file:
                texts.append(file.read())
        return "".join(texts)

    def join(self, processes: list[Any] | None = None) -> list[int | None]:
        """Waits until the processes have ended, and returns their exit codes.

        A process that still runs at the deadline gets None if a peer has failed: that is no fault of a slow machine.
        """
        deadline = time.monotonic() + DEADLINE
        processes = self.processes if processes is None else processes
        for process in processes:
            process.join(max(deadline - time.monotonic(), 0))
        self.agent.catch_up()  # tests read `events` next
        codes = [process.exitcode for process in processes]
        has_failure = any(process.exitcode not in (None, 0, -signal.SIGKILL) for process in self.processes)
        if None in codes and not has_failure:
            raise WaitTimeout(f"the exit codes are {codes} after {DEADLINE:g} s:\n{self.log(0)[-4000:]}")
        return codes

    def close(self) -> None:
        for process in self.processes:
            if process.is_alive():
                process.kill()
            process.join()
        self.agent.close()
        self._ports.close()
        self.lighthouse.shutdown()


def trained(run: Any, processes: list[Any]) -> list[dict[str, Any]]:
    """Returns the final reports of these processes. Fails with the logs if one exits with an error."""
    left = {process.sentinel: process for process in processes}
    while left:
        ended = wait(list(left), DEADLINE)
        if not ended:
            raise WaitTimeout(f"{len(left)} processes hang:\n{run.log(0)[-3000:]}")
        for sentinel in ended:
            process = left.pop(sentinel)
            process.join()
            assert process.exitcode == 0, run.log(0)[-3000:] + run.log(1)[-3000:]
    return run.agent.wait(lambda event: event["type"] == "trained", count=len(processes))


def _child(environment: dict[str, str], log: str, work: Callable[..., None], arguments: Any) -> None:
    gc.freeze()  # or each collection scans, and so copies, all that the forkserver has imported
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    os.dup2(output, 1)
    os.dup2(output, 2)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.environ.update(environment)
    import torch

    from slurm_ft.train.runtime import progress

    torch.set_num_threads(1)
    channel = progress.channel()
    assert channel is not None
    watch_torchft(channel)
    work(*arguments)


def losses(events: list[Event], replica: int) -> Iterator[tuple[int, float]]:
    """Yields a replica's (step, loss) pairs. For a repeated step, the last loss counts."""
    last: dict[int, float] = {}
    for event in events:
        if event["type"] == "progress" and event["replica"] == replica and event.get("loss") is not None:
            last[event["step"]] = event["loss"]
    yield from sorted(last.items())


def mean_final_loss(events: list[Event], replicas: int, steps: int, last: int = 10) -> float:
    """Returns the mean loss of the last steps over all replicas."""
    values = [loss for replica in range(replicas) for step, loss in losses(events, replica) if step > steps - last]
    return sum(values) / len(values)


def call_and_report(pipe: Any, function: Callable[..., None], arguments: Any) -> None:
    """In a forked process: run the function and send its traceback, or an empty string."""
    gc.freeze()
    try:
        function(*arguments)
    except BaseException:
        pipe.send(traceback.format_exc())
    else:
        pipe.send("")
