"""Runs the health checks on one node of a job and prints the result as JSON: `python -m slurm_ft.health.worker`.

The request contains a secret, so it comes in an environment variable: other users can read command lines.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import sys
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft import __version__, env
from slurm_ft.agent.network import reachable_address
from slurm_ft.core.memory import MemoryWorkload
from slurm_ft.health.checks import select_checks
from slurm_ft.health.network import fabric_address
from slurm_ft.health.node import NodeRequirements
from slurm_ft.health.peers import (
    CONNECT_TIMEOUT,
    VISIBILITY_TIMEOUT,
    ProbeServer,
    probe_peer,
    wait_for_endpoints,
)
from slurm_ft.health.runner import Check, run_checks
from slurm_ft.util.files import write_json

CHUNK_CHARS = 400
"""Characters of a response per output line. Slurm splits lines longer than 1024 bytes and interleaves them with
other nodes' output, and JSON escaping can double a chunk's length."""


def check_this_host(request: Mapping[str, Any], host: str) -> dict[str, Any]:
    """Runs the requested checks and peer probes as node `host`. Returns the response."""
    started = time.monotonic()
    response: dict[str, Any] = {"host": host, "version": __version__, "python": sys.executable}
    requirements = NodeRequirements(
        request["gpus"],
        request["environ"] | dict(os.environ),
        request["shared"],
        request["scratch"],
        state=request.get("state", 0.0),
        copies=request.get("copies", 1),
        workload=MemoryWorkload(**request["workload"]) if request.get("workload") else None,
    )
    server = None
    faults = []
    folder = Path(request["folder"])
    hosts = list(request["hosts"])
    # Publish the endpoint before running the checks, because other nodes wait for it. The server's single thread does
    # not affect the forks.
    if request["folder"]:
        try:
            others = [name for name in hosts if name != host]
            address = fabric_address(requirements.environ) or reachable_address(socket.gethostname(), others)
        except OSError as error:
            address = ""
            faults.append(f"this node has no reachable address: {error}")
        try:
            server = ProbeServer(address, request["word"]) if address else None
            if server is not None:
                write_json(folder / host, {"address": address, "port": server.port})
        except OSError as error:
            faults.append(f"{folder.parent} cannot be written: {error}")
    extra_checks: dict[str, Check] = {"programs and libraries": partial(search_path_faults, request["folders"])}
    faults += run_checks(extra_checks | select_checks(requirements, frozenset(request["areas"])), request["seconds"])
    if server is not None:
        endpoints = wait_for_endpoints(folder, hosts)
        faults += [f"{folder.parent} is not shared: files from {other} are not visible" for other in hosts
                   if other not in endpoints]  # fmt: skip
        next_host = hosts[(hosts.index(host) + 1) % len(hosts)]
        if "network" in request["areas"] and next_host in endpoints:
            endpoint = endpoints[next_host]
            try:
                response["ahead"] = probe_peer(str(endpoint["address"]), int(str(endpoint["port"])), request["word"])
            except OSError as error:
                faults.append(f"cannot reach {next_host} at {endpoint['address']}: {error}")
            # The previous node connects only after its own checks, which may time out, and after it has seen all
            # endpoints.
            timeout = request["seconds"] + VISIBILITY_TIMEOUT + CONNECT_TIMEOUT
            server.wait(max(0.0, started + timeout - time.monotonic()))
    return response | {"faults": faults}


def search_path_faults(folders: Mapping[str, str]) -> list[str]:
    """Reports search path directories that the requesting node has and this one lacks, such as a missing mount."""
    return [f"directory {folder} in {variable} does not exist" for folder, variable in folders.items()
            if not Path(folder).is_dir()]  # fmt: skip


def encode_response(response: Mapping[str, Any]) -> list[str]:
    """Splits a response into short JSON lines, each labeled with the node's name."""
    text = json.dumps(response)
    return [
        json.dumps({"host": response["host"], "part": text[start : start + CHUNK_CHARS]})
        for start in range(0, len(text), CHUNK_CHARS)
    ]


def main() -> None:
    request = json.loads(os.environ[env.CHECK])
    host = os.environ.get("SLURMD_NODENAME") or socket.gethostname().split(".")[0]
    print("\n".join(encode_response(check_this_host(request, host))), flush=True)


def decode_responses(text: str) -> list[dict[str, Any]]:
    """Reassembles the responses of all nodes from their interleaved output lines."""
    texts: dict[str, str] = {}
    for line in text.splitlines():
        with contextlib.suppress(ValueError):
            value = json.loads(line)
            if isinstance(value, dict) and {"host", "part"} <= value.keys():
                texts[value["host"]] = texts.get(value["host"], "") + value["part"]
    responses = []
    for document in texts.values():
        with contextlib.suppress(ValueError):  # the response is incomplete
            responses.append(json.loads(document))
    return responses


if __name__ == "__main__":
    main()
