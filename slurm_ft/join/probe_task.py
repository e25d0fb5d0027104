"""Prints a `NodeReport` on this node: `python -m slurm_ft.join.probe_task RUN_FOLDER ENTRY...`.

Each ENTRY names a peer's listener (wire/state_network.py). Only an answer counts as a working network, because a
firewall may drop a connection to a closed port, or refuse it in the peer's name.
"""

from __future__ import annotations

import json
import os
import socket
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NotRequired, TypedDict
from urllib.parse import urlsplit

from slurm_ft import env
from slurm_ft.agent.description import node_traits
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import RunFolderError
from slurm_ft.node.interfaces import GLOO, usable_interfaces
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_json
from slurm_ft.util.storage import retry
from slurm_ft.wire.job_messages import NodeTraits
from slurm_ft.wire.peer_stream import address_towards
from slurm_ft.wire.state_network import ask_listener, preferred_interface

PREFIX = "slurm-ft probe: "
CONNECT_TIMEOUT = 4.0
"""Seconds. TCP repeats a lost request after one second, and again after three."""


class NodeReport(TypedDict):
    """A node that cannot read the run folder has only `host` and `unreadable`."""

    host: str
    unreadable: NotRequired[str]  # the error
    traits: NotRequired[NodeTraits]
    controller_error: NotRequired[str]  # the controller's address, and why it cannot be reached
    errors: NotRequired[dict[str, str]]  # by entry, for the listeners that have not answered
    fast_subnet: NotRequired[str]  # of the interface that an agent would pick by itself, unless that is its route


def examine(paths: RunPaths, host: str, entries: Sequence[str]) -> NodeReport:
    try:
        replica = RunSpec.from_json(retry(read_json, paths.spec)).replica
        endpoint = retry(linked_files.read, paths.endpoint)
    except (OSError, RunFolderError) as error:
        return {"host": host, "unreadable": error.message if isinstance(error, RunFolderError) else str(error)}
    with ThreadPoolExecutor(len(entries) + 1) as pool:
        controller_probe = pool.submit(controller_error, endpoint)
        errors = pool.map(_listener_error, entries)
        report: NodeReport = {"host": host, "traits": node_traits(replica)}
        report["errors"] = {entry: error for entry, error in zip(entries, errors, strict=True) if error}
    if why := controller_probe.result():
        report["controller_error"] = why
    elif subnet := _fast_subnet({**os.environ, **replica.environment}, address_towards(endpoint)):
        report["fast_subnet"] = subnet
    return report


def controller_error(endpoint: str) -> str:
    """Returns why this node cannot connect to the controller, or '' if it can."""
    target = urlsplit(endpoint)
    try:
        socket.create_connection((target.hostname, target.port or 0), CONNECT_TIMEOUT).close()
    except OSError as error:
        return f"{target.netloc}: {error.strerror or error}"
    return ""


def _listener_error(entry: str) -> str:
    try:
        return "" if ask_listener(entry, CONNECT_TIMEOUT) else "another machine has that address"
    except OSError as error:
        return error.strerror or str(error)


def _fast_subnet(environ: Mapping[str, str], route: str) -> str:
    if environ.get(env.STATE_INTERFACE) or environ.get(GLOO):
        return ""
    interface = preferred_interface(environ, usable_interfaces(), route)
    return str(interface.subnet) if interface and interface.address != route else ""


def main() -> None:
    run_folder, *entries = sys.argv[1:]
    host = os.environ.get("SLURMD_NODENAME") or socket.gethostname().split(".")[0]
    print(PREFIX + json.dumps(examine(RunPaths(run_folder), host, entries)))


if __name__ == "__main__":
    main()
