"""Runs the Monarch worker loop of one slot. SlurmFTJob starts this program in a job step.

The main thread runs the worker loop. A second thread sends heartbeats with the loop's address to the client. If the
client sends "leave", is lost or stays suspended, this process exits immediately, along with its Monarch children.
"""

from __future__ import annotations

if __name__ == "__main__":
    from slurm_ft.util import own_python

    own_python.import_without_working_directory("slurm_ft.monarch.worker")

import argparse
import asyncio
import json
import os
import socket
import threading
import time

from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.mesh import client_port
from slurm_ft.mesh.wire import PEER_TIMEOUT_MS
from slurm_ft.monarch.tls import use_certificate
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.wire.channel import HEARTBEAT, Client
from slurm_ft.wire.peer_stream import address_towards
from slurm_ft.wire.protocol import WorkerCommand, WorkerHello

CLIENT_TIMEOUT = PEER_TIMEOUT_MS / 1000
SEND_INTERVAL = HEARTBEAT / 2


def free_port(address: str) -> int:
    """Returns a free port. Each restart needs a new one, because Monarch cannot reuse a worker loop's address."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family) as probe:
        probe.bind((address, 0))
        return int(probe.getsockname()[1])


async def _exchange_heartbeats(paths: RunPaths, name: str, loop_address: str) -> None:
    client = Client[WorkerCommand, WorkerHello](paths, name.encode())
    last_seen = time.monotonic()

    async def send_heartbeats() -> None:
        while time.monotonic() - last_seen < CLIENT_TIMEOUT:
            # Every heartbeat repeats the address, because any one of them may be lost.
            client.send({"type": "hello", "address": loop_address, "pid": os.getpid()})
            await asyncio.sleep(SEND_INTERVAL)
        os._exit(EXIT_TRY_AGAIN)

    sender = asyncio.ensure_future(send_heartbeats())
    while not sender.done():
        message = await client.receive()
        last_seen = time.monotonic()
        if message is not None and message["type"] == "leave":
            os._exit(0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--run-dir", required=True)
    parser.add_argument("--slot", type=int, required=True)
    parser.add_argument("--incarnation", type=int, required=True)
    parser.add_argument("--host", help="Node name. Set by the local launcher.")
    parser.add_argument("--client", type=json.loads, required=True)
    options = parser.parse_args()
    client_port.Client(*options.client).watch(lambda: os._exit(EXIT_TRY_AGAIN))
    paths = RunPaths(options.run_dir)
    address = address_towards(paths.endpoint.read_text())
    name = f"{options.slot}.{options.incarnation}"
    use_certificate(paths.secret, [address], f"worker-{name}")

    from monarch.actor import run_worker_loop_forever
    from monarch.job import new_service_proc_id, service_proc_addr

    url_host = f"[{address}]" if ":" in address else address
    loop_address = service_proc_addr(f"tls://{url_host}:{free_port(address)}", new_service_proc_id())

    def run_heartbeats() -> None:
        asyncio.run(_exchange_heartbeats(paths, name, loop_address))
        os._exit(EXIT_TRY_AGAIN)

    threading.Thread(target=run_heartbeats, name="slurm-ft", daemon=True).start()
    # The TLS certificates control who may attach. Monarch supports no other value for `ca` yet.
    run_worker_loop_forever(address=loop_address, ca="trust_all_connections")


if __name__ == "__main__":
    main()
