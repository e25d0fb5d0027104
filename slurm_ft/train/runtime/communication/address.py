"""Finds the address that a rank advertises to its peers."""

from __future__ import annotations

import socket
from collections.abc import Mapping


def own_address(environ: Mapping[str, str]) -> str:
    """Returns the hostname or address at which other nodes can reach this rank.

    Args:
        environ: The rank's environment variables, usually `os.environ`.

    Returns:
        MASTER_ADDR on the replica's first node, since peers already use it for the store. On other nodes, the source
        address of the route to MASTER_ADDR, or the hostname if there is no route.
    """
    master = environ.get("MASTER_ADDR") or socket.gethostname()
    rank = int(environ.get("RANK", "0"))
    local = int(environ.get("LOCAL_WORLD_SIZE", "1"))
    if rank < max(local, 1):
        return master
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(master, 9, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.connect(address)  # UDP: chooses a route, sends nothing
            return str(probe.getsockname()[0])
    except OSError:
        return socket.gethostname()


def state_address(environ: Mapping[str, str]) -> str:
    """Returns the address at which this rank serves its training state to peers.

    Args:
        environ: The rank's environment variables, usually `os.environ`.

    Returns:
        The address on the fast network that the agent has selected, or else `own_address`.
    """
    return environ.get("SLURM_FT_STATE_ADDRESS") or own_address(environ)


def url_host(address: str) -> str:
    """Returns `address` as the host part of a URL, with brackets around an IPv6 address."""
    return f"[{address}]" if ":" in address else address
