"""Measures which libfabric provider connects two nodes, and its bandwidth.

One node briefly writes into the other's memory, as the libfabric transport does when it heals a replica.
"""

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
"""Duration of the measurement in seconds. Initializing libfabric takes about as long again."""
WRITE_TIMEOUT = 5.0


def receive(connection: socket.socket, node: str) -> None:
    """Exposes a buffer for the peer to write to, until the peer closes the connection."""
    try:
        with Port(node=node) as port:
            region = _allocate()
            exposed = port.expose(region.address, BYTES)
            info = {"provider": port.provider, "address": port.address.hex(), "place": [exposed.address, exposed.key]}
            connection.sendall(json.dumps(info).encode() + b"\n")
            connection.recv(1)
    except NativeError as error:
        connection.sendall(json.dumps({"why": error.message}).encode() + b"\n")


def measure(response: str, node: str) -> str:
    """Writes to the peer whose `receive` sent `response`. Returns a description of the provider and bandwidth, or of
    why transfers would fall back to TCP."""
    info: dict[str, Any] = json.loads(response or '{"why": "the peer closed the connection"}')
    if "why" in info:
        return f"TCP, without libfabric: {info['why']}"
    try:
        with Port(info["provider"], node) as port:
            region = _allocate()
            port.lend(region.address, BYTES)
            peer = port.connect(bytes.fromhex(info["address"]))
            segments = [WriteSegment(region.address, BYTES, *info["place"])]
            port.write(peer, segments, WRITE_TIMEOUT)  # untimed: the first write sets up the connection
            started = time.monotonic()
            count = 0
            while (elapsed := time.monotonic() - started) < SECONDS:
                port.write(peer, segments, WRITE_TIMEOUT)
                count += 1
            return f"libfabric's {port.provider}, {count * BYTES / elapsed / 1e9:.1f} GB/s"
    except NativeError as error:
        return f"TCP, without libfabric: {error.message}"


def _allocate() -> Region:
    return region_of(mmap.mmap(-1, BYTES))
