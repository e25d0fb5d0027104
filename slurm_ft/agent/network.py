"""Finds free ports and this node's address."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import socket
from collections.abc import Sequence

from slurm_ft.wire.peer_stream import address_towards

PORTS = range(20_000, 32_000)
"""Ports for rendezvous. They are below the kernel's ephemeral range, so outgoing connections cannot take them."""


def free_port(reservations: contextlib.ExitStack | None = None) -> int:
    """Returns a port from PORTS that is neither in use nor reserved, and reserves it until `reservations` is closed.

    Rank 0 may bind the port only minutes later, after its imports. The reservation keeps the other agents of this node
    from choosing it meanwhile. If another program takes it, the attempt fails and the next one gets a new port.
    """
    start = int.from_bytes(os.urandom(4), "big")
    for offset in range(len(PORTS)):
        port = PORTS[(start + offset * 7) % len(PORTS)]
        with socket.socket() as probe, socket.socket(socket.AF_UNIX) as lock, contextlib.suppress(OSError):
            lock.bind(f"\0slurm-ft-port-{port}")  # holding the port itself would lock out the rank too
            probe.bind(("", port))
            if reservations is not None:
                reservations.enter_context(lock.dup())
            return port
    raise OSError("no port between 20000 and 32000 is free")


def reachable_address(name: str, others: Sequence[str]) -> str:
    """Resolves `name`, a name of this node, to an address that the nodes in `others` can reach.

    Debian resolves a node's own name to 127.0.1.1. In that case the source address of the route to another node is
    used. A literal IP address is returned unchanged, and a local one is accepted if none of `others` resolves. Raises
    OSError if there is no usable address.
    """
    resolved = [str(item[4][0]) for item in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)]
    if name in resolved:
        return resolved[0]
    routed = []
    for other in others:
        with contextlib.suppress(OSError):
            remote = str(socket.getaddrinfo(other, None, type=socket.SOCK_STREAM)[0][4][0])
            routed.append(address_towards(f"udp://[{remote}]:9" if ":" in remote else f"udp://{remote}:9"))
    for address in resolved + routed:
        if not is_local_only(address):
            return address
    if not routed:
        return resolved[0]
    raise OSError(f"the name resolves to {resolved[0]}, which other nodes cannot reach")


def is_local_only(address: str) -> bool:
    """Returns whether an address is loopback or link-local."""
    ip = ipaddress.ip_address(address.partition("%")[0])
    return ip.is_loopback or ip.is_link_local
