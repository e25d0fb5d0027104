"""Chooses the node that holds copies of this node's snapshots, so that one failure is unlikely to destroy both.

The preferred neighbor belongs to another replica and, if Slurm knows the topology, to another switch. Nodes on one
switch are adjacent in an allocation, so the search starts halfway around the node list. That usually succeeds on the
first candidate, and gives every node a different neighbor.

Keepers record their addresses and the locations of copies in the run folder. A replacement node can therefore find a
copy without the controller.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from slurm_ft.errors import RunFolderError
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.debug_log import suppress_logged
from slurm_ft.util.files import read_json, write_json
from slurm_ft.util.storage import retry

MAX_CANDIDATES = 16
"""How many keepers' address files one search reads. Otherwise 1,000 keepers would read a million files."""


class KeeperAddress(NamedTuple):
    """A keeper's TCP address. `switch` is '' if the network topology is unknown."""

    address: str
    port: int
    switch: str = ""


def switch_of(environ: Mapping[str, str]) -> str:
    """Returns the node's switch path: `root.leaf` for a SLURM_TOPOLOGY_ADDR of `root.leaf.host`."""
    return environ.get("SLURM_TOPOLOGY_ADDR", "").rpartition(".")[0]


def host_groups(state: Mapping[str, Any]) -> list[list[str]]:
    """Returns the nodes of each replica, then one group per spare, from the contents of `state.json`.

    The nodes of a run's only replica copy to each other. A spare would have to hold the state of all of them. Joined
    jobs have no keepers.
    """
    replicas = [[str(host) for host in replica["hosts"]] for replica in state.get("replicas", ())]
    if len(replicas) == 1 and len(replicas[0]) > 1:
        return replicas
    groups = replicas + [[str(host)] for host in state.get("spares", ())]
    joined = {host for job in state.get("joined_jobs", ()) for host in job["hosts"]}
    return [group for group in groups if group and joined.isdisjoint(group)]


def candidates(host: str, groups: Sequence[Sequence[str]]) -> list[str]:
    """Returns the nodes outside the replica of `host`, starting halfway around the node list.

    If there are none, returns the replica's other nodes.
    """
    ring = [name for group in groups for name in group]
    if host not in ring:
        return ring
    start = (ring.index(host) + len(ring) // 2) % len(ring)
    others = [name for name in ring[start:] + ring[:start] if name != host]
    same_replica = {name for group in groups if host in group for name in group}
    return [name for name in others if name not in same_replica] or others


Neighbor = tuple[str, KeeperAddress]


def rank_neighbors(neighbors: Sequence[Neighbor], switch: str, holder: str) -> list[Neighbor]:
    """Sorts neighbors by preference: those on another switch first, with ties going to the current holder."""
    return sorted(neighbors, key=lambda item: (bool(switch) and item[1].switch == switch, item[0] != holder))


class KeeperRegistry:
    """Keeper addresses and copy locations, stored in the run folder. File system errors are ignored."""

    def __init__(self, paths: RunPaths) -> None:
        self._paths = paths

    def register(self, host: str, address: KeeperAddress) -> bool:
        """Returns whether others will find this address. On a full disk, they may find an earlier keeper's."""
        self._write(self._paths.keepers / f"{host}.json", address._asdict())
        return self.find(host) == address

    def find(self, host: str) -> KeeperAddress | None:
        data = _read(self._paths.keepers / f"{host}.json")
        try:
            return KeeperAddress(str(data["address"]), int(data["port"]), str(data["switch"]))
        except (KeyError, TypeError, ValueError):
            return None

    def hosts(self) -> list[str]:
        """Returns the nodes whose keepers have registered."""
        try:
            return [name.removesuffix(".json") for name in retry(os.listdir, self._paths.keepers) if name[0] != "."]
        except FileNotFoundError:
            return []

    def neighbors(self, host: str) -> list[Neighbor]:
        """Returns the registered keepers that could hold copies for `host`."""
        with contextlib.suppress(KeyError, TypeError):
            hosts = candidates(host, host_groups(_read(self._paths.state)))[:MAX_CANDIDATES]
            return [(name, address) for name in hosts if (address := self.find(name)) is not None]
        return []

    def record_copy(self, name: str, origin: str, holder: str) -> None:
        """Records that node `origin` has the latest state of `name`, and node `holder` has a copy."""
        self._write(self._paths.copies / f"{name}.json", {"origin": origin, "holder": holder})

    def locate_copy(self, name: str) -> tuple[str, str]:
        """Returns the (origin, holder) nodes of `name`, or empty strings if no copy is recorded."""
        data = _read(self._paths.copies / f"{name}.json")
        return str(data.get("origin", "")), str(data.get("holder", ""))

    @staticmethod
    def _write(file: Path, value: Mapping[str, Any]) -> None:
        with suppress_logged(f"a restart may miss copies, because {file} is not written", OSError):
            file.parent.mkdir(exist_ok=True)
            write_json(file, value, indent=None)


def _read(file: Path) -> dict[str, Any]:
    try:
        return read_json(file)
    except RunFolderError:
        return {}
