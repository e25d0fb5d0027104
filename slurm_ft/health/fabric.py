"""Which provider of libfabric carries a state from one host to another, and how fast: one writes for a moment into the
memory of the other, as a donor does (slurm_ft/train/transport_fabric.py)."""

from __future__ import annotations

import json
import mmap
import socket
import time
from typing import Any

from slurm_ft.native import NativeError
from slurm_ft.native.fabric import Port, WriteSegment
from slurm_ft.native.region import Region, region_of

BYTES = 32 << 20
SECONDS = 0.3
"""For the measurement. The first use of libfabric takes as long again."""
LIMIT = 5.0


def receive(connection: socket.socket, node: str) -> None:
    """Open some memory to the other end of the connection, until it hangs up."""
    try:
        with Port(node=node) as port:
            region = _memory()
            place = port.expose(region.address, BYTES)
            told = {"provider": port.provider, "address": port.address.hex(), "place": [place.address, place.key]}
            connection.sendall(json.dumps(told).encode() + b"\n")
            connection.recv(1)
    except NativeError as error:
        connection.sendall(json.dumps({"why": error.message}).encode() + b"\n")


def measure(answer: str, node: str) -> str:
    """What a user is told of the way to the host that answered `receive`: a provider and its rate, or why not."""
    told: dict[str, Any] = json.loads(answer or '{"why": "it hung up"}')
    if "why" in told:
        return f"TCP, without libfabric: {told['why']}"
    try:
        with Port(told["provider"], node) as port:
            region = _memory()
            port.lend(region.address, BYTES)
            peer = port.connect(bytes.fromhex(told["address"]))
            pieces = [WriteSegment(region.address, BYTES, *told["place"])]
            port.write(peer, pieces, LIMIT)  # the first one makes the connection
            begun, count = time.monotonic(), 0
            while (spent := time.monotonic() - begun) < SECONDS:
                port.write(peer, pieces, LIMIT)
                count += 1
            return f"libfabric's {port.provider}, {count * BYTES / spent / 1e9:.1f} GB/s"
    except NativeError as error:
        return f"TCP, without libfabric: {error.message}"


def _memory() -> Region:
    return region_of(mmap.mmap(-1, BYTES))
