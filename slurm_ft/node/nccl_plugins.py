"""Locates the network plugins of NCCL and RCCL."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

LIBRARY_DIRS = ("/usr/lib64", "/usr/lib/x86_64-linux-gnu", "/usr/lib", "/opt/rocm/lib")
DEFAULT_PLUGINS = ("librccl-net.so", "libnccl-net.so")


@dataclass(frozen=True)
class Plugin:
    """A network plugin's file name and path. The path is '' if the file was not found."""

    name: str
    path: str


def network_plugins(environ: Mapping[str, str], folders: Iterable[str] = LIBRARY_DIRS) -> list[Plugin]:
    """Returns the plugins that NCCL or RCCL would try to load: the requested ones, and then the defaults."""
    requested = requested_plugins(environ)
    if requested == ["none"]:
        return []
    search_path = [*(entry for entry in environ.get("LD_LIBRARY_PATH", "").split(":") if entry), *folders]
    names = [file for name in requested for file in _file_names(name, search_path)]
    return [Plugin(name, _find(name, search_path)) for name in [*names, *DEFAULT_PLUGINS]]


def requested_plugins(environ: Mapping[str, str]) -> list[str]:
    """Returns the names in NCCL_NET_PLUGIN, of which NCCL uses the first that loads. ['none'] disables plugins."""
    names = [name for name in environ.get("NCCL_NET_PLUGIN", "").split(",") if name]
    return ["none"] if [name.lower() for name in names] == ["none"] else names


def _file_names(name: str, folders: Iterable[str]) -> list[str]:
    """Each library expands a short name, such as `ofi`, with its own prefix."""
    is_file = "/" in name or name.endswith(".so") or _find(name, folders)
    return [name] if is_file else [f"libnccl-net-{name}.so", f"librccl-net-{name}.so"]


def _find(name: str, folders: Iterable[str]) -> str:
    paths = [name] if "/" in name else [os.path.join(folder, name) for folder in folders]
    return next((path for path in paths if os.path.exists(path)), "")
