"""Measures torchft's real Lighthouse, started as the head starts it, with one connection per replica.

A thousand real Managers do not fit on one machine, so one thread sends their gRPC requests and discards the replies.
"""

from __future__ import annotations

import contextlib
import itertools
import socket
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Lighthouse, Policy, ReplicaSpec, RunSpec
from slurm_ft.head import head
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.processes import raise_open_file_limit

TIMEOUT = 120.0
HEARTBEATS_PER_SECOND = 10
# HTTP/2 frame types
DATA = 0
HEADERS = 1
SETTINGS = 4
WINDOW_UPDATE = 8
END_STREAM = 1
END_HEADERS = 4
WINDOW = (1 << 30).to_bytes(4, "big")


def frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    return len(body).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + body


def tagged(tag: int, value: bytes) -> bytes:
    """Encodes a string below 127 bytes. Protobuf and HPACK use the same layout."""
    return bytes([tag, len(value)]) + value


class Replica:
    def __init__(self, number: int, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT)
        preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0, b"\0\4" + WINDOW)
        self.socket.sendall(preface + frame(WINDOW_UPDATE, 0, 0, WINDOW))
        self._replies = self.socket.makefile("rb")
        self._streams = itertools.count(1, 2)
        name = tagged(10, f"replica_{number}:{uuid.uuid4()}".encode())
        addresses = tagged(18, b"http://127.0.0.1:40000") + tagged(26, b"127.0.0.1:20000")
        self._requests = {"Heartbeat": name, "Quorum": tagged(10, name + addresses + b"\x20\xe8\x07\x28\x08")}

    def send(self, method: str) -> None:
        headers = b"\x83\x86" + tagged(4, f"/torchft.LighthouseService/{method}".encode()) + tagged(1, b"localhost")
        headers += b"\x0f" + tagged(16, b"application/grpc")  # content-type
        request = self._requests[method]
        stream = next(self._streams)
        body = b"\0" + len(request).to_bytes(4, "big") + request
        self.socket.sendall(frame(HEADERS, END_HEADERS, stream, headers) + frame(DATA, END_STREAM, stream, body))

    def receive(self) -> int:
        """Returns the size of the next reply. Raises RuntimeError if the request failed."""
        size = 0
        while True:
            header = self._replies.read(9)
            size += len(self._replies.read(int.from_bytes(header[:3], "big"))) * (header[3] == DATA)
            if header[3] == HEADERS and header[4] & END_STREAM:
                if not size:
                    raise RuntimeError("the Lighthouse rejected a request")
                return size


@contextlib.contextmanager
def lighthouse(paths: RunPaths, replicas: int, settings: Lighthouse) -> Iterator[tuple[int, int]]:
    """Yields the PID and the port of a Lighthouse that waits for all replicas."""
    spec = RunSpec("scale", ReplicaSpec(("true",)), replicas, policy=Policy(replicas, lighthouse=settings))
    argv = head._lighthouse_argv(paths, spec, head.HeadLocation("1", (), "localhost", "127.0.0.1"), 0)
    paths.lighthouse.write_text("")
    with open(paths.head_log, "wb") as log, subprocess.Popen(argv, stdout=log, stderr=log) as server:
        try:
            deadline = time.monotonic() + TIMEOUT
            while not (address := paths.lighthouse.read_text()):
                if server.poll() is not None or time.monotonic() > deadline:
                    raise TimeoutError(f"the Lighthouse did not start: {paths.head_log.read_text()[-500:]}")
                time.sleep(0.05)
            yield server.pid, int(address.rpartition(":")[2])
        finally:
            server.kill()


def measure(folder: Path, count: int, cpu_seconds: Callable[[int], float]) -> dict[str, float]:
    paths = RunPaths(folder / "lighthouse")
    paths.create()
    raise_open_file_limit(count)
    # Heartbeats and quorums are measured separately, so the replicas must not expire in between.
    with lighthouse(paths, count, Lighthouse(heartbeat_timeout_ms=round(1000 * TIMEOUT))) as (pid, port):
        replicas = [Replica(number, port) for number in range(count)]

        def cost(method: str, rounds: int) -> tuple[float, float]:
            before = cpu_seconds(pid)
            size = 0
            for _ in range(rounds):
                for replica in replicas:
                    replica.send(method)
                size += sum(replica.receive() for replica in replicas)
            return (cpu_seconds(pid) - before) / rounds, size / rounds

        heartbeat, _ = cost("Heartbeat", max(10, 4000 // count))
        quorum, size = cost("Quorum", max(2, 1000 // count))
        logged = paths.head_log.stat().st_size
    paths.events.write_text(Event(1.0, Kind.QUORUM, 0, {"quorum_id": 1}).to_line())
    with lighthouse(paths, count, Lighthouse()) as (pid, _):
        restart = cpu_seconds(pid)
    return {
        "heartbeat_cores": heartbeat * HEARTBEATS_PER_SECOND,
        "quorum_cpu": quorum,
        "quorum_mb": size / 1e6,
        "logged": logged,
        "restart_cpu": restart,
    }
