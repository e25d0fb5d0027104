"""One task of a test between two nodes: `python -m slurm_ft.health.pair_task gpu|tcp SECONDS` (see pairs.py).

With `gpu`, each node has a task for every GPU. It runs an RCCL or NCCL all-reduce with the same GPU of the other node,
and so uses the network card that serves this GPU. With `tcp`, one task on each node uses the interface that gloo would.

The task on the first node prints an invitation, which the caller forwards to the standard input of all tasks. So the
test needs no shared file system. Every task ends by printing its result.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from collections.abc import Mapping
from typing import Any

from slurm_ft import native
from slurm_ft.agent.network import is_local_only, reachable_address
from slurm_ft.health.collectives import REPEATS, SIZE, measure_all_reduce
from slurm_ft.health.network import fabric_address
from slurm_ft.native import Communicator, Memory, NativeError
from slurm_ft.node.gpu_visibility import shared_vni, unset_duplicate_masks
from slurm_ft.node.interfaces import GLOO, ipv4_address
from slurm_ft.slurm.hostlist import expand
from slurm_ft.util import secrets
from slurm_ft.wire.peer_stream import Connection, TransportError, client_handshake, server_handshake

TCP_SECONDS = 1.0
"""The TCP test is not repeated after this time, so that a slow link is measured and does not time out."""


class PairTask:
    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._is_first = os.environ["SLURM_NODEID"] == "0"
        self._gpu = int(os.environ["SLURM_LOCALID"])

    def send(self, **fields: Any) -> None:
        print(json.dumps({"host": os.environ["SLURMD_NODENAME"], "gpu": self._gpu, **fields}), flush=True)

    def _invitation(self) -> Any:
        for line in sys.stdin:
            message = json.loads(line)
            if message["gpu"] == self._gpu:
                return message["invitation"]
        raise TransportError("the other node has sent no invitation")

    def through_gpu(self) -> float:
        unset_duplicate_masks()
        os.environ.update(shared_vni(os.environ))
        library = native.load()
        if library.platform == "host":
            raise TransportError("the native library found no usable GPU")
        if self._is_first:
            group = native.unique_id(library)
            self.send(invitation=group.hex())
        else:
            group = bytes.fromhex(self._invitation())
        rank = 0 if self._is_first else 1
        with (
            Memory.create(library, 2 * SIZE, device=self._gpu) as memory,  # freed last, as in `run_all_reduces`
            Communicator.create(library, group, rank, 2, device=self._gpu) as comm,
        ):
            comm.wait(self._timeout)
            result = measure_all_reduce(comm, memory, rank, (0, 1))
        if not result.correct:
            raise TransportError("the all-reduce produces wrong results")
        return result.seconds

    def through_tcp(self) -> float:
        """The first node sends random data, and the other one returns it."""
        if not self._is_first:
            address, port, key = self._invitation()
            connection = self._connection(socket.create_connection((address, port), self._timeout))
            client_handshake(connection, bytes.fromhex(key))
            while connection.receive_message()["more"]:
                connection.send([connection.receive(SIZE)])
            return 0.0
        connection = self._accept()
        data = os.urandom(SIZE)
        times: list[float] = []
        while len(times) < REPEATS and sum(times) < TCP_SECONDS:
            connection.send_message({"more": True})
            started = time.perf_counter()
            connection.send([data])
            returned = connection.receive(SIZE)
            times.append(time.perf_counter() - started)
            if returned != data:
                raise TransportError("the data has arrived damaged")
        connection.send_message({"more": False})
        return min(times)

    def _accept(self) -> Connection:
        chosen = ipv4_address(os.environ.get(GLOO, "").partition(",")[0]) or fabric_address(os.environ)
        address = chosen or reachable_address(socket.gethostname(), other_nodes(os.environ))
        key = secrets.token_bytes(32)
        with socket.create_server((address, 0), family=socket.AF_INET6 if ":" in address else socket.AF_INET) as server:
            server.settimeout(self._timeout)
            self.send(invitation=[address, server.getsockname()[1], key.hex()])
            connection = self._connection(server.accept()[0])
        server_handshake(connection, key)
        return connection

    def _connection(self, stream: socket.socket) -> Connection:
        stream.settimeout(None)  # the connection sets its own timeouts
        return Connection(stream, time.monotonic() + self._timeout, self._timeout)


def other_nodes(environ: Mapping[str, str]) -> list[str]:
    """Returns the name of the pair's other node, and in case that does not resolve, the address of srun's node.

    If srun runs on this node, its address may be a loopback address, which says nothing about the route to others.
    """
    others = [node for node in expand(environ["SLURM_STEP_NODELIST"]) if node != environ["SLURMD_NODENAME"]]
    launcher = environ["SLURM_LAUNCH_NODE_IPADDR"]
    return others if is_local_only(launcher) else [*others, launcher]


def main() -> None:
    _, medium, seconds = sys.argv
    task = PairTask(float(seconds))
    task.send()  # it has started
    try:
        task.send(seconds=task.through_gpu() if medium == "gpu" else task.through_tcp())
    except NativeError as error:
        task.send(error=error.message)
    except (OSError, TransportError) as error:
        task.send(error=str(error))


if __name__ == "__main__":
    main()
