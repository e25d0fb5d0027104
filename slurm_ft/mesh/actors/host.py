"""The per-node process of a mesh.

    python -m slurm_ft.mesh.actors.host --folder DIR --slot N --incarnation N --client JSON

It forks the node's workers from a zygote, relays messages between them and the client without unpickling them, and
reports worker exits. A call arrives as one message per node, and responses that are ready together are batched.

It stops its workers and exits when the client asks it to or disconnects. It does not reconnect, because the client
could wait forever for a message that was lost with the connection.
"""

from __future__ import annotations

if __name__ == "__main__":
    from slurm_ft.util import garbage

    garbage.collect_rarely()

import argparse
import asyncio
import contextlib
import json
import os
import shutil
import signal
import socket
import sys
from collections import deque
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft import env
from slurm_ft.agent.zygote.client import ZygoteClient, ZygoteSpec
from slurm_ft.agent.zygote.preload import host_has_gpu, mesh_worker_steps
from slurm_ft.errors import EXIT_DONE, EXIT_FAILED
from slurm_ft.faults.inject import inject
from slurm_ft.mesh.actors.paths import worker_log
from slurm_ft.mesh.client_port import Client
from slurm_ft.mesh.memory import MemoryHolder
from slurm_ft.mesh.transport.framing import FramedConnection, Header, is_control_message, serve_framed
from slurm_ft.mesh.transport.sockets import HostSocket, ResultBatch
from slurm_ft.node import topology
from slurm_ft.node.affinity import rank_cpus
from slurm_ft.node.gpu_visibility import apply_visibility, bus_ids, visibility
from slurm_ft.node.gpus import all_gpus
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_json
from slurm_ft.util.stdio import ignore_stdio_errors
from slurm_ft.util.syscalls import ProcessHandle
from slurm_ft.wire.channel import HEARTBEAT
from slurm_ft.wire.peer_stream import address_towards

WORKER = (sys.executable, "-c", "from slurm_ft.mesh.worker import main; main()")
MAX_PENDING_FORKS = 32
"""The number of typical fork requests that fit in the zygote's socket buffer."""
DRAIN_TIMEOUT = 0.1
"""Seconds to keep reading a dead worker's connection if one of its children holds it open."""
EXIT_TIMEOUT = 5.0
"""Seconds before a worker that has closed its connection is killed."""
CONNECT_TIMEOUT = 60.0
KILL_TIMEOUT = 2.0


@dataclass
class _Worker:
    """One incarnation of a worker. A newer one may already have the same local rank, `local`."""

    local: int
    incarnation: int
    pid: int = 0
    handle: ProcessHandle | None = None
    code: int | None = None
    data: FramedConnection | None = None
    control: FramedConnection | None = None
    drained: bool = False
    exit_reported: bool = False
    overdue: bool = False


class Host:
    def __init__(self, folder: str, slot: int, incarnation: int, host: str) -> None:
        self._paths = RunPaths(folder)
        self._config = read_json(self._paths.mesh)
        self._slot = slot
        self._incarnation = incarnation
        self._host = host
        self._per_host: int = self._config["per_host"]
        self._workers: dict[int, _Worker] = {}
        self._forked: list[_Worker] = []
        self._fork_queue: deque[_Worker] = deque()
        self._pending_forks = 0
        self._stop_requested = asyncio.Event()
        self._grace = 0.0
        self._orphan = False
        self._code = EXIT_DONE

    async def run(self, client: Client) -> int:
        """Serves until shutdown and returns the exit code."""
        server, self._socket = await serve_framed(lambda: FramedConnection(self._from_worker, self._on_disconnect))
        self._memory = MemoryHolder()
        self._environment, self._cpus = await self._prepare_environ()
        steps = mesh_worker_steps(self._config["preload"], self._config["sys_path"])
        self._forker = ZygoteClient(
            ZygoteSpec(WORKER, steps, self._environment),
            self._on_forked,
            self._on_exit,
            partial(self._shut_down, "the zygote exited unexpectedly", EXIT_FAILED),
        )
        identity = f"{self._slot}.{self._incarnation}.{os.getpid()}".encode()
        self._client = HostSocket(self._paths, identity, self._from_client, self._on_client_lost)
        client.watch(partial(asyncio.get_running_loop().call_soon_threadsafe, self._on_client_lost))
        self._results = ResultBatch(self._client.send)
        self._address = address_towards(self._client.endpoint)
        self._client.send({"k": "hello", "slot": self._slot, "incarnation": self._incarnation, "pid": os.getpid()})
        for local in range(self._per_host):
            self._fork(local, self._incarnation)
        heartbeats = asyncio.create_task(self._send_heartbeats())
        await self._stop_requested.wait()
        heartbeats.cancel()
        await self._stop_workers()
        server.close()
        self._client.close()
        if self._orphan and self._config["temporary"] and not Path(f"/proc/{self._config['client']}").exists():
            # A dead client cannot clean up. A suspended one needs the directory to restart its nodes later.
            shutil.rmtree(self._paths.root, ignore_errors=True)
        return self._code

    async def _prepare_environ(self) -> tuple[dict[str, str], list[frozenset[int]]]:
        gpus = await asyncio.to_thread(all_gpus) if host_has_gpu() else []
        platform = gpus[0].platform if gpus else ""
        self._visibility = [visibility(os.environ, local, platform) for local in range(self._per_host)]
        defaults = {"OMP_NUM_THREADS": "1", **env.PROGRAM_DEFAULTS}
        environment = {**defaults, **apply_visibility(os.environ, self._visibility[0]), **self._config["environment"]}
        devices = [each.device for each in self._visibility]
        gpu_cpus = [topology.local_cpus(bus) for bus in bus_ids(os.environ, gpus, platform)]
        allowed = sorted(os.sched_getaffinity(0))
        return environment, rank_cpus(allowed, devices, gpu_cpus, range(len(gpu_cpus)), topology.core_of)

    async def _send_heartbeats(self) -> None:
        waited = 0.0
        while True:
            await asyncio.sleep(HEARTBEAT)
            waited += HEARTBEAT
            if not self._client.connected and waited > CONNECT_TIMEOUT:
                self._shut_down(f"could not connect to the client within {CONNECT_TIMEOUT:g} s")
            self._client.send({"k": "beat"})

    # Workers.

    def _fork(self, local: int, incarnation: int) -> None:
        self._workers[local] = _Worker(local, incarnation)
        self._fork_queue.append(self._workers[local])
        self._fork_next()

    def _fork_next(self) -> None:
        while self._fork_queue and self._pending_forks < MAX_PENDING_FORKS:
            worker = self._fork_queue.popleft()
            self._pending_forks += 1
            # Identify the worker by a unique number: its local rank may be reused before its exit is reported.
            number = len(self._forked)
            self._forked.append(worker)
            index = self._slot * self._per_host + worker.local
            log = worker_log(self._paths.root, index, worker.incarnation)
            environment = self._worker_environment(worker, index)
            cpus = sorted(self._cpus[worker.local])
            try:
                self._forker.fork(number, environment, str(log), cpus)
            except BlockingIOError:  # large requests filled the zygote's socket: retry after the next fork
                self._forked.pop()
                self._fork_queue.appendleft(worker)
                self._pending_forks -= 1
                return
            except OSError:
                pass  # the zygote died, which the forker reports separately

    def _worker_environment(self, worker: _Worker, index: int) -> dict[str, str]:
        local = worker.local
        visible = self._visibility[local].device
        device = local if visible is None else visible
        config: dict[str, Any] = {
            **{
                name: self._config[name]
                for name in ("labels", "sizes", "name", "sys_path", "per_host", "rank_settings")
            },
            "folder": str(self._paths.root),
            "memory_socket": self._memory.socket_name,
            "device": device,
            "socket": self._socket,
            "index": index,
            "local": local,
            "incarnation": worker.incarnation,
            "host": self._host,
            "address": self._address,
        }
        return {
            **self._environment,
            env.MESH: json.dumps(config),
            "RANK": str(index),
            "WORLD_SIZE": str(self._config["size"]),
            "LOCAL_RANK": str(device),
            "LOCAL_WORLD_SIZE": str(self._per_host),
        }

    def _on_forked(self, number: int, pid: int) -> None:
        worker = self._forked[number]
        worker.pid = pid
        with contextlib.suppress(OSError):  # the worker already exited, which the zygote will report
            worker.handle = ProcessHandle(pid)
        self._pending_forks -= 1
        self._fork_next()
        self._report_up(worker)

    def _from_worker(self, connection: FramedConnection, header: Header, payload: bytes) -> None:
        if header["k"] == "hello":
            self._on_connect(connection, header)
            return
        local = connection.owner
        if local is None or self._workers[local].data is not connection:
            return
        self._results.add({**header, "local": local}, payload)

    def _on_connect(self, connection: FramedConnection, header: Header) -> None:
        worker = self._workers.get(header["local"])
        if worker is None or worker.incarnation != header["incarnation"]:
            connection.close()
            return
        if header["role"] == "control":
            worker.control = connection
        else:
            worker.data = connection
            connection.owner = header["local"]
        self._report_up(worker)

    def _report_up(self, worker: _Worker) -> None:
        if worker.pid and worker.data is not None and worker.control is not None and worker.code is None:
            self._client.send({"k": "up", "local": worker.local, "incarnation": worker.incarnation, "pid": worker.pid})

    def _on_disconnect(self, connection: FramedConnection) -> None:
        local = connection.owner
        if local is not None and self._workers[local].data is connection:
            worker = self._workers[local]
            worker.drained = True
            self._report_exit(worker)
            if worker.code is None:  # a disconnected worker cannot respond, so it must not appear healthy
                asyncio.get_running_loop().call_later(EXIT_TIMEOUT, self._kill, worker)

    def _on_exit(self, number: int, code: int, at: float) -> None:
        worker = self._forked[number]
        worker.code = code
        if worker.handle is not None:
            worker.handle.close()
            worker.handle = None
        if worker.data is None:
            worker.drained = True
        self._report_exit(worker)
        if not worker.exit_reported:
            asyncio.get_running_loop().call_later(DRAIN_TIMEOUT, self._report_exit, worker, True)

    def _report_exit(self, worker: _Worker, force: bool = False) -> None:
        """Reports a worker's exit to the client once, after forwarding its remaining responses."""
        if worker.exit_reported or worker.code is None or not (worker.drained or force):
            return
        worker.exit_reported = True
        self._results.flush()
        identity = {"local": worker.local, "incarnation": worker.incarnation}
        self._client.send({"k": "died", **identity, "code": worker.code, "overdue": worker.overdue})

    # The client.

    def _from_client(self, raw: bytes, header: Header, parts: list[bytes]) -> None:
        kind = header["k"]
        if kind == "fork":
            self._fork(header["local"], header["incarnation"])
        elif kind == "kill":
            self._kill(self._workers[header["local"]])
        elif kind == "inject":
            inject(header["fault"], header["local"], header["seconds"], self._signal, lambda *_: False)
        elif kind == "stop":
            self._grace = header["grace"]
            self._stop_requested.set()
        else:
            payload = parts[0] if parts else b""
            for local in header["to"]:
                worker = self._workers[local]
                connection = worker.control if is_control_message(header) else worker.data
                if connection is not None:
                    connection.send(raw, payload)

    def _kill(self, worker: _Worker) -> None:
        """Sends SIGKILL to a worker. The zygote kills the worker's children."""
        if worker.handle is not None:
            worker.handle.send_signal(signal.SIGKILL)

    def _signal(self, number: int, local: int) -> bool:
        handle = self._workers[local].handle
        return handle is not None and handle.send_signal(number)

    def _shut_down(self, reason: str, code: int = EXIT_DONE) -> None:
        if self._stop_requested.is_set():  # later reasons are consequences of the first
            return
        print(f"slurm-ft mesh: {reason}", file=sys.stderr, flush=True)
        self._code = code
        self._stop_requested.set()

    def _on_client_lost(self) -> None:
        self._orphan = True
        self._shut_down("lost the connection to the client")

    async def _stop_workers(self) -> None:
        """Closes all connections, which makes idle workers exit, and kills the rest after the grace period."""
        for worker in self._forked:
            for connection in (worker.data, worker.control):
                if connection is not None:
                    connection.close()
        await self._wait_for_workers(self._grace)
        for worker in self._forked:
            worker.overdue = worker.data is not None and worker.code is None
            self._kill(worker)
        await self._wait_for_workers(KILL_TIMEOUT)
        with contextlib.suppress(OSError):
            self._forker.kill()

    async def _wait_for_workers(self, seconds: float) -> None:
        deadline = asyncio.get_running_loop().time() + seconds
        while any(worker.pid and worker.code is None for worker in self._forked):
            if asyncio.get_running_loop().time() > deadline:
                return
            await asyncio.sleep(0.01)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--folder", required=True)
    parser.add_argument("--slot", type=int, required=True)
    parser.add_argument("--incarnation", type=int, required=True)
    parser.add_argument("--client", type=json.loads, required=True)
    parser.add_argument("--host", default=os.environ.get("SLURMD_NODENAME") or socket.gethostname().split(".")[0])
    options = parser.parse_args()
    ignore_stdio_errors()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    host = Host(options.folder, options.slot, options.incarnation, options.host)
    sys.exit(asyncio.run(host.run(Client(*options.client))))


if __name__ == "__main__":
    main()
