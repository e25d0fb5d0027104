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
from slurm_ft.health.checks import select_checks
from slurm_ft.health.network import fabric_address
from slurm_ft.health.node import NodeRequirements
from slurm_ft.health.peers import (
    CONNECT_TIMEOUT,
    VISIBILITY_TIMEOUT,
    ProbeServer,
    probe_peer,
    publish_endpoint,
    wait_for_endpoints,
)
from slurm_ft.health.runner import Check, run_checks

CHUNK_CHARS = 400
"""Characters of an answer in one line. Slurm tears lines of more than 1024 bytes, and those of other hosts come in
between; a quote or a backslash in a part takes two."""


def check_this_host(order: Mapping[str, Any], host: str) -> dict[str, Any]:
    """Do what the order says, as this host."""
    begun = time.monotonic()
    answer: dict[str, Any] = {"host": host, "version": __version__, "python": sys.executable}
    wanted = NodeRequirements(
        order["gpus"],
        order["environ"] | dict(os.environ),
        order["shared"],
        order["scratch"],
        state=order.get("state", 0.0),
        copies=order.get("copies", 1),
    )
    post, faults = None, []
    folder, hosts = Path(order["folder"]), list(order["hosts"])
    # Before the processes of the checks are forked: the others wait for it. A fork does not mind the one thread.
    if order["folder"]:
        try:
            others = [name for name in hosts if name != host]
            address = fabric_address(wanted.environ) or reachable_address(socket.gethostname(), others)
        except OSError as error:
            address = ""
            faults.append(f"this host has no address that the others reach: {error}")
        try:
            post = ProbeServer(address, order["word"], order["transport"]) if address else None
            if post is not None:
                publish_endpoint(folder, host, {"address": address, "port": post.port})
        except OSError as error:
            faults.append(f"{folder.parent} cannot be written: {error}")
    looks: dict[str, Check] = {"programs and libraries": partial(search_path_faults, order["folders"])}
    faults += run_checks(looks | select_checks(wanted, frozenset(order["areas"])), order["seconds"])
    if post is not None:
        found = wait_for_endpoints(folder, hosts)
        faults += [f"{folder.parent} is not shared: what {other} writes is not seen" for other in hosts
                   if other not in found]  # fmt: skip
        following = hosts[(hosts.index(host) + 1) % len(hosts)]
        if "network" in order["areas"] and following in found:
            token = found[following]
            try:
                here = address if order["transport"] else ""
                answer["ahead"], way = probe_peer(str(token["address"]), int(str(token["port"])), order["word"], here)
                answer |= {"transport": f"to {following}: {way}"} if way else {}
            except OSError as error:
                faults.append(f"{following} is not reached at {token['address']}: {error}")
            # The one before us calls when its checks have ended, one of which may hang, and it has seen all tokens.
            patience = order["seconds"] + VISIBILITY_TIMEOUT + CONNECT_TIMEOUT
            post.wait(max(0.0, begun + patience - time.monotonic()))
    return answer | {"faults": faults}


def search_path_faults(folders: Mapping[str, str]) -> list[str]:
    """Folders that are on the host which asks and not here: a module or a mount that is missing."""
    return [f"there is no {folder}, which {variable} names" for folder, variable in folders.items()
            if not Path(folder).is_dir()]  # fmt: skip


def encode_response(answer: Mapping[str, Any]) -> list[str]:
    """The answer as lines of JSON that say whose they are. `answers_in` joins them. Pure."""
    text = json.dumps(answer)
    return [
        json.dumps({"host": answer["host"], "part": text[at : at + CHUNK_CHARS]})
        for at in range(0, len(text), CHUNK_CHARS)
    ]


def main() -> None:
    order = json.loads(os.environ[env.CHECK])
    host = os.environ.get("SLURMD_NODENAME") or socket.gethostname().split(".")[0]
    print("\n".join(encode_response(check_this_host(order, host))), flush=True)


def decode_responses(text: str) -> list[dict[str, Any]]:
    """The answers of the hosts, whose parts come in order, but for those of other hosts in between. Pure."""
    texts: dict[str, str] = {}
    for line in text.splitlines():
        with contextlib.suppress(ValueError):
            value = json.loads(line)
            if isinstance(value, dict) and {"host", "part"} <= value.keys():
                texts[value["host"]] = texts.get(value["host"], "") + value["part"]
    found = []
    for whole in texts.values():
        with contextlib.suppress(ValueError):  # its end has not come
            found.append(json.loads(whole))
    return found


if __name__ == "__main__":
    main()
