"""Locates the network plugins of NCCL and RCCL."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

LIBRARY_DIRS = ("/usr/lib64", "/usr/lib/x86_64-linux-gnu", "/usr/lib", "/opt/rocm/lib")


@dataclass(frozen=True)
class Plugin:
    """A network plugin's file name and path. The path is '' if the file was not found."""

    name: str
    path: str


def network_plugins(environ: Mapping[str, str], folders: Iterable[str] = LIBRARY_DIRS) -> list[Plugin]:
    """Returns the plugins that NCCL or RCCL would try to load, in order."""
    requested = requested_plugins(environ)
    if requested == ["none"]:
        return []
    search_path = [*(entry for entry in environ.get("LD_LIBRARY_PATH", "").split(":") if entry), *folders]
    names = [
        name if "/" in name or name.endswith(".so") or _find(name, search_path) else f"libnccl-net-{name}.so"
        for name in requested
    ]
    return [Plugin(name, _find(name, search_path)) for name in [*names, "librccl-net.so", "libnccl-net.so"]]


def requested_plugins(environ: Mapping[str, str]) -> list[str]:
    """Returns the names in NCCL_NET_PLUGIN, of which NCCL uses the first that loads. ['none'] disables plugins."""
    names = [name for name in environ.get("NCCL_NET_PLUGIN", "").split(",") if name]
    return ["none"] if [name.lower() for name in names] == ["none"] else names


def _find(name: str, folders: Iterable[str]) -> str:
    paths = [name] if "/" in name else [os.path.join(folder, name) for folder in folders]
    return next((path for path in paths if os.path.exists(path)), "")
