from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

LIBRARY_DIRS = ("/usr/lib64", "/usr/lib/x86_64-linux-gnu", "/usr/lib", "/opt/rocm/lib")


@dataclass(frozen=True)
class Plugin:
    """A network plugin by its file name, and where it was found; '' when nowhere."""

    name: str
    path: str


def network_plugins(environ: Mapping[str, str], folders: Iterable[str] = LIBRARY_DIRS) -> list[Plugin]:
    """The files that NCCL or RCCL would try, in their order, and where each is. What really loads: `network_chosen`."""
    chosen = requested_plugins(environ)
    if chosen == ["none"]:
        return []
    places = [*(place for place in environ.get("LD_LIBRARY_PATH", "").split(":") if place), *folders]
    names = [
        name if "/" in name or name.endswith(".so") or _find(name, places) else f"libnccl-net-{name}.so"
        for name in chosen
    ]
    return [Plugin(name, _find(name, places)) for name in [*names, "librccl-net.so", "libnccl-net.so"]]


def requested_plugins(environ: Mapping[str, str]) -> list[str]:
    """The names in NCCL_NET_PLUGIN, a list of which the first that works is taken; `none` stands alone."""
    names = [name for name in environ.get("NCCL_NET_PLUGIN", "").split(",") if name]
    return ["none"] if [name.lower() for name in names] == ["none"] else names


def _find(name: str, folders: Iterable[str]) -> str:
    paths = [name] if "/" in name else [os.path.join(folder, name) for folder in folders]
    return next((path for path in paths if os.path.exists(path)), "")


def parse_selected_network(log: str) -> str:
    """The transport that a start under NCCL_DEBUG=INFO chose, such as `Socket` or `IB`; '' if it does not say.

    With `Selected Provider is cxi` in the same log the provider is added.
    """
    chosen = re.findall(r"Using network (.+?)\s*$", log, re.MULTILINE)
    provider = re.findall(r"[Ss]elected [Pp]rovider is ([\w;-]+)", log)
    if not chosen:
        return ""
    return f"{chosen[-1]} ({provider[-1]})" if provider else str(chosen[-1])
