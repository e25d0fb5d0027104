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
import json
import os
import shutil
import signal
import socket
import sys
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft import env
from slurm_ft.agent.zygote.client import ZygoteSpec
from slurm_ft.agent.zygote.preload import host_has_gpu, mesh_worker_steps
from slurm_ft.errors import EXIT_DONE, EXIT_FAILED
from slurm_ft.faults.inject import inject
from slurm_ft.mesh.actors.worker_pool import ForkRequest, WorkerPool, WorkerProcess
from slurm_ft.mesh.client_port import Client
from slurm_ft.mesh.memory import MemoryHolder
from slurm_ft.mesh.transport.framing import Header, is_control_message, serve_framed
from slurm_ft.mesh.transport.sockets import HostSocket, ResultBatch
from slurm_ft.node import topology
from slurm_ft.node.affinity import rank_cpus
from slurm_ft.node.gpu_visibility import apply_visibility, bus_ids, visibility
from slurm_ft.node.gpus import all_gpus
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup
from slurm_ft.util.files import read_json
from slurm_ft.util.stdio import ignore_stdio_errors
from slurm_ft.wire.channel import HEARTBEAT
from slurm_ft.wire.peer_stream import address_towards

WORKER = (sys.executable, "-c", "from slurm_ft.mesh.worker import main; main()")
CONNECT_TIMEOUT = 60.0
SHARED_CONFIG = ("labels", "sizes", "name", "sys_path", "per_host", "rank_settings")
"""The entries of the mesh's configuration that each worker gets unchanged."""


class Host:
    """Connects the workers of one node to the client, and describes their environment."""

    def __init__(self, folder: str, slot: int, incarnation: int, host: str) -> None:
        self._paths = RunPaths(folder)
        self._config = read_json(self._paths.mesh)
        self._slot = slot
        self._incarnation = incarnation
        self._host = host
        self._per_host: int = self._config["per_host"]
        self._workers = WorkerPool(self._fork_request, self._on_worker_up, self._from_worker, self._on_worker_exit)
        self._stop_requested = asyncio.Event()
        self._grace = 0.0
        self._orphan = False
        self._code = EXIT_DONE

    async def run(self, client: Client) -> int:
        """Serves until shutdown and returns the exit code."""
        server, self._socket = await serve_framed(self._workers.new_connection)
        self._memory = MemoryHolder()
        self._environment, self._cpus = await self._prepare_environ()
        steps = mesh_worker_steps(self._config["preload"], self._config["sys_path"])
        on_zygote_lost = partial(self._shut_down, "the zygote exited unexpectedly", EXIT_FAILED)
        self._workers.start_zygote(ZygoteSpec(WORKER, steps, self._environment), on_zygote_lost)
        self._connect(client)
        for local in range(self._per_host):
            self._workers.fork(local, self._incarnation)
        heartbeats = asyncio.create_task(self._send_heartbeats())
        await self._stop_requested.wait()
        heartbeats.cancel()
        await self._workers.stop(self._grace)
        server.close()
        self._client.close()
        if self._must_remove_folder():
            shutil.rmtree(self._paths.root, ignore_errors=True)
        return self._code

    def _connect(self, client: Client) -> None:
        """Connects to the client, and introduces this node."""
        identity = f"{self._slot}.{self._incarnation}.{os.getpid()}".encode()
        self._client = HostSocket(self._paths, identity, self._from_client, self._on_client_lost)
        client.watch(partial(asyncio.get_running_loop().call_soon_threadsafe, self._on_client_lost))
        self._results = ResultBatch(self._client.send)
        self._address = address_towards(self._client.endpoint)
        self._client.send({"k": "hello", "slot": self._slot, "incarnation": self._incarnation, "pid": os.getpid()})

    def _must_remove_folder(self) -> bool:
        """Returns whether the client has died, and so cannot remove its temporary folder.

        A client that is only suspended needs the folder to restart its nodes later.
        """
        if not self._orphan or not self._config["temporary"]:
            return False
        return not lookup.exists(Path(f"/proc/{self._config['client']}"))

    async def _prepare_environ(self) -> tuple[dict[str, str], list[frozenset[int]]]:
        """Returns the environment that all workers share, and the CPUs of each."""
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

    def _fork_request(self, worker: WorkerProcess) -> ForkRequest:
        index = self._slot * self._per_host + worker.local
        log = self._paths.worker_log(index, worker.incarnation)
        return ForkRequest(self._worker_environment(worker, index), str(log), sorted(self._cpus[worker.local]))

    def _worker_environment(self, worker: WorkerProcess, index: int) -> dict[str, str]:
        local = worker.local
        visible = self._visibility[local].device
        device = local if visible is None else visible
        config: dict[str, Any] = {
            **{name: self._config[name] for name in SHARED_CONFIG},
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

    def _on_worker_up(self, worker: WorkerProcess) -> None:
        self._client.send({"k": "up", "local": worker.local, "incarnation": worker.incarnation, "pid": worker.pid})

    def _from_worker(self, local: int, header: Header, payload: bytes) -> None:
        self._results.add({**header, "local": local}, payload)

    def _on_worker_exit(self, worker: WorkerProcess) -> None:
        """Reports a worker's exit to the client, after forwarding its remaining responses."""
        self._results.flush()
        identity = {"local": worker.local, "incarnation": worker.incarnation}
        self._client.send({"k": "died", **identity, "code": worker.code, "overdue": worker.overdue})

    # The client.

    def _from_client(self, raw: bytes, header: Header, parts: list[bytes]) -> None:
        """Executes a command of the client, or forwards its message to the workers that it names."""
        kind = header["k"]
        if kind == "fork":
            self._workers.fork(header["local"], header["incarnation"])
        elif kind == "kill":
            self._workers[header["local"]].kill()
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

    def _signal(self, number: int, local: int) -> bool:
        return self._workers[local].send_signal(number)

    def _shut_down(self, reason: str, code: int = EXIT_DONE) -> None:
        if self._stop_requested.is_set():  # later reasons are consequences of the first
            return
        print(f"slurm-ft mesh: {reason}", file=sys.stderr, flush=True)
        self._code = code
        self._stop_requested.set()

    def _on_client_lost(self) -> None:
        self._orphan = True
        self._shut_down("lost the connection to the client")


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
