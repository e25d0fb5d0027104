"""Selects the network on which a node serves training state: keeper copies, gloo and a heal's default route.

An interface may have an address that no other node can reach. So unless the user has named it for this purpose, a node
first connects over it to another node. Each node listens for these probes, and announces its listener as the name of an
empty file in the run folder. Without a successful probe, state takes the route to the controller.

By default, all interfaces except container bridges and tunnels are candidates, and the fastest is probed. The run
warns if no node answers, or if `--state-interface` matches nothing.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import NamedTuple

from slurm_ft import env
from slurm_ft.errors import RunFolderError
from slurm_ft.node.interfaces import GLOO, SOCKET, Interface, allowed_interfaces, usable_interfaces
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup
from slurm_ft.util.files import read_json

PEER_TIMEOUT = 10.0
PROBE_TIMEOUT = 2.0
POLL_INTERVAL = 0.1
PROBES = 8
ENOUGH_FAILURES = 3


class StateNetwork(NamedTuple):
    """The selected interface, which is empty for the route to the controller, and a warning for the user."""

    interface: str = ""
    address: str = ""
    warning: str = ""

    def variables(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Returns what to add to a rank's environment. The user's choice for gloo stays."""
        if not self.address:
            return {}
        gloo = {} if GLOO in environ else {GLOO: self.interface, env.DEFAULT_GLOO: self.interface}
        return {**gloo, env.STATE_ADDRESS: self.address}


def preferred_interface(environ: Mapping[str, str], interfaces: Sequence[Interface], route: str) -> Interface | None:
    """Returns the fastest interface that the environment allows. `route` is the local address toward the controller."""
    pattern = _interface_pattern(environ)
    # Among equally fast interfaces, the first in the pattern wins, and then the one that is known to work.
    allowed = allowed_interfaces(pattern, sorted(interfaces, key=lambda item: item.address != route), route)
    return max(allowed, key=lambda item: item.speed, default=None)


def _interface_pattern(environ: Mapping[str, str]) -> str:
    """Returns the user's most specific choice of interfaces, in the syntax of NCCL_SOCKET_IFNAME."""
    if override := environ.get(env.STATE_INTERFACE):
        return override
    if gloo := environ.get(GLOO):
        return f"={gloo}"  # gloo takes exact names
    if for_nccl := environ.get(SOCKET):
        return for_nccl
    return "^"  # excludes nothing


def select_network(
    paths: RunPaths, environ: Mapping[str, str], host: str, role: str, route: str, nodes: int
) -> StateNetwork:
    """Selects the network of one process, the `role` on `host`, in a run of `nodes` nodes. May block for seconds.

    The first that is set of `--state-interface`, GLOO_SOCKET_IFNAME and NCCL_SOCKET_IFNAME limits the choice. An
    interface that one of the first two has named is not probed. If `route` is IPv6 or loopback, only
    `--state-interface` selects an interface. Heals choose their cards in train/replicas/healing/transport/cards.py.
    """
    override = environ.get(env.STATE_INTERFACE, "")
    if override == "none":
        return StateNetwork()
    is_ipv6 = ":" in route  # gloo cannot mix IPv4 with IPv6, as it would if only some nodes fell back
    is_loopback = route.startswith("127.")
    if not override and (is_ipv6 or is_loopback):
        return StateNetwork()
    try:
        interface = preferred_interface(environ, usable_interfaces(), route)
        if override:
            if interface is None:
                return _fallback(f"--state-interface {override} matches no interface with a link and an IPv4 address")
        elif interface is None or interface.address == route:
            return StateNetwork()
        elif not environ.get(GLOO):  # the user has not named the interface, so it must prove itself
            folder = paths.networks / str(read_json(paths.session).get("id", ""))
            _announce(folder, interface.address, f"{role},{host}")
            if not _reaches_a_peer(folder, host, min(ENOUGH_FAILURES, nodes - 1)):
                return _fallback(f"no other node answers on {interface.name} (see --state-interface)")
    except (OSError, RunFolderError) as error:
        return _fallback(f"cannot probe the networks: {error}")
    return StateNetwork(interface.name, interface.address)


def _fallback(why: str) -> StateNetwork:
    return StateNetwork(warning=f"{why}; the default route for state is that to the head node")


def listen(address: str, owner: str) -> str:
    """Answers probes until this process exits. Returns the listener's *entry*, which has its address and port.

    The reply is that entry, which tells a peer from another machine with the same address.
    """
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    server = socket.create_server((address, 0), family=family, backlog=socket.SOMAXCONN)
    entry = f"{time.time_ns()},{address},{server.getsockname()[1]},{owner}"

    def serve() -> None:
        while True:
            try:
                with server.accept()[0] as connection:
                    connection.sendall(entry.encode())
            except OSError:
                time.sleep(POLL_INTERVAL)

    threading.Thread(target=serve, name="network probes", daemon=True).start()
    return entry


def ask_listener(entry: str, timeout: float) -> bool:
    """Returns whether what answers at the entry's address is its listener. Raises OSError if nothing does."""
    _, address, port, *_ = entry.split(",")
    with socket.create_connection((address, int(port)), timeout) as connection:
        return connection.recv(1024) == entry.encode()


def _announce(folder: Path, address: str, owner: str) -> None:
    entry = listen(address, owner)
    folder.mkdir(parents=True, exist_ok=True)
    for stale in lookup.glob(folder, f"*,{owner}"):
        stale.unlink(missing_ok=True)
    (folder / entry).touch()


def _reaches_a_peer(folder: Path, host: str, enough_failures: int) -> bool:
    """Probes the listeners of other nodes, the newest first."""
    deadline = time.monotonic() + PEER_TIMEOUT
    tried = set[str]()
    unreachable = set[str]()
    pool = ThreadPoolExecutor(PROBES)
    try:
        while time.monotonic() < deadline and len(unreachable) < enough_failures:
            entries = {path.name for path in lookup.glob(folder, "*,*") if not path.name.endswith(f",{host}")} - tried
            probes = {pool.submit(_probe, entry): entry for entry in sorted(entries)[-PROBES:]}
            tried.update(probes.values())
            for probe in as_completed(probes):
                with contextlib.suppress(ConnectionRefusedError):  # that process has exited
                    if probe.result():
                        return True
                    unreachable.add(probes[probe].rpartition(",")[2])
            time.sleep(POLL_INTERVAL)
        return False
    finally:
        pool.shutdown(wait=False)


def _probe(entry: str) -> bool:
    try:
        return ask_listener(entry, PROBE_TIMEOUT)
    except ConnectionRefusedError:
        raise
    except (OSError, ValueError):
        return False
