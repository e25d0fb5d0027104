"""Whose keeper takes the copies of a host's snapshots: one that the same failure does not take along.

That is a host of another replica, on another switch where Slurm knows the network's topology. Hosts of one switch stand
beside each other in an allocation, so the search begins half the run's hosts away: there most find what they want at
the first look, and no two want the same host.

Each keeper writes into the run folder where it is found, and which host has the copy of a name. So a keeper that is new
to a replica finds it too, whoever looks after the run by then.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from slurm_ft.errors import RunFolderError
from slurm_ft.files import read_json, write_json
from slurm_ft.paths import RunPaths

MAX_CANDIDATES = 16
"""Hosts whose files are read in a search, so that a thousand keepers do not read a million."""


class KeeperAddress(NamedTuple):
    """Where a keeper is reached. `switch` is '' where no topology is known."""

    address: str
    port: int
    switch: str = ""


def switch_of(environ: Mapping[str, str]) -> str:
    """The switches above this host, as Slurm writes them for each task (`root.leaf.host`)."""
    return environ.get("SLURM_TOPOLOGY_ADDR", "").rpartition(".")[0]


def host_groups(state: Mapping[str, Any]) -> list[list[str]]:
    """The hosts of each replica, then each spare alone, from the object in `state.json`."""
    spares = [[str(host)] for host in state.get("spares", ())]
    return [[str(host) for host in replica["hosts"]] for replica in state.get("replicas", ())] + spares


def candidates(host: str, groups: Sequence[Sequence[str]]) -> list[str]:
    """The hosts that do not serve the same replica, or where there are none those that do: half the run away first."""
    ring = [name for group in groups for name in group]
    if host not in ring:
        return ring
    begin = (ring.index(host) + len(ring) // 2) % len(ring)
    others = [name for name in ring[begin:] + ring[:begin] if name != host]
    together = {name for group in groups if host in group for name in group}
    return [name for name in others if name not in together] or others


Neighbor = tuple[str, KeeperAddress]


def rank_neighbors(found: Sequence[Neighbor], switch: str, present: str) -> list[Neighbor]:
    """Those on another switch first, and among equals the one that has the copy already."""
    return sorted(found, key=lambda item: (bool(switch) and item[1].switch == switch, item[0] != present))


class KeeperRegistry:
    """What keepers tell each other in the run folder. Nothing is raised for a folder that is away."""

    def __init__(self, paths: RunPaths) -> None:
        self._paths = paths

    def enter(self, host: str, place: KeeperAddress) -> None:
        self._write(self._paths.keepers / f"{host}.json", place._asdict())

    def find(self, host: str) -> KeeperAddress | None:
        about = _read(self._paths.keepers / f"{host}.json")
        try:
            return KeeperAddress(str(about["address"]), int(about["port"]), str(about["switch"]))
        except (KeyError, TypeError, ValueError):
            return None

    def neighbors(self, host: str) -> list[Neighbor]:
        """Who could take this host's copies."""
        with contextlib.suppress(KeyError, TypeError):
            near = candidates(host, host_groups(_read(self._paths.state)))[:MAX_CANDIDATES]
            return [(name, place) for name in near if (place := self.find(name)) is not None]
        return []

    def tell_copy(self, name: str, origin: str, holder: str) -> None:
        """`origin` has the newest state of this name, and `holder` a copy."""
        self._write(self._paths.copies / f"{name}.json", {"origin": origin, "holder": holder})

    def locate_copy(self, name: str) -> tuple[str, str]:
        """(origin, holder) of this name; empty where nobody has a copy."""
        about = _read(self._paths.copies / f"{name}.json")
        return str(about.get("origin", "")), str(about.get("holder", ""))

    @staticmethod
    def _write(file: Path, value: Mapping[str, Any]) -> None:
        with contextlib.suppress(OSError):
            file.parent.mkdir(exist_ok=True)
            write_json(file, value, indent=None)


def _read(file: Path) -> dict[str, Any]:
    try:
        return read_json(file)
    except RunFolderError:
        return {}
