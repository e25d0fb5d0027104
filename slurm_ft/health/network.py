"""Checks a node's network interfaces, InfiniBand ports and NCCL or RCCL network plugin.

The variables come from the environment, and then from the site's `[network]` settings. A plugin may have NCCL's or
RCCL's file name. Slingshot's FI_CXI_ variables without a plugin are a fault too.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Mapping
from pathlib import Path

from slurm_ft.node import gpus
from slurm_ft.node.interfaces import GLOO, SOCKET, infiniband_ports, ipv4_address, match_names
from slurm_ft.node.nccl_plugins import DEFAULT_PLUGINS, Plugin, network_plugins, requested_plugins

HCA = "NCCL_IB_HCA"
PLUGIN_SYMBOLS = tuple(f"ncclNetPlugin_v{number}" for number in range(12, 3, -1))
"""A network plugin exports one of these symbols, depending on its version of NCCL's ext-net interface."""


def has_rdma(root: Path = Path("/")) -> bool:
    """Returns whether the node has a network that needs locked memory: InfiniBand, RoCE or Slingshot."""
    return any(any((root / "sys/class" / name).glob("*")) for name in ("infiniband", "cxi", "cxi_user"))


def interfaces(root: Path = Path("/")) -> dict[str, bool]:
    """Maps each network interface to whether it is up."""
    is_up = {}
    for path in sorted((root / "sys/class/net").glob("*")):
        if not (path / "operstate").exists():
            continue  # a file such as bonding_masters
        state = gpus.read_kernel_file(path / "operstate")
        carrier = gpus.read_kernel_file(path / "carrier")
        is_up[path.name] = state == "up" or (state == "unknown" and carrier != "0")
    return is_up


def interface_faults(environ: Mapping[str, str], root: Path = Path("/")) -> list[str]:
    """Reports the interfaces that NCCL_SOCKET_IFNAME or GLOO_SOCKET_IFNAME names, and that are missing or down."""
    is_up = interfaces(root)
    faults = _pattern_faults(SOCKET, environ.get(SOCKET, ""), is_up)
    gloo = environ.get(GLOO, "")
    if gloo.startswith(("^", "=")):
        faults.append(f"{GLOO} is `{gloo}`, but gloo accepts only exact interface names")
    elif gloo:
        faults += _pattern_faults(GLOO, f"={gloo}", is_up)
    return list(dict.fromkeys(faults))


def _pattern_faults(variable: str, pattern: str, is_up: Mapping[str, bool]) -> list[str]:
    """Checks the value of `variable`, given as a `pattern` in NCCL's syntax."""
    faults = []
    for item, names in match_names(pattern, list(is_up)).items():
        down = [name for name in names if not is_up[name]]
        if not names:
            faults.append(f"network interface `{item}` in {variable} does not exist")
        elif not item.startswith("^"):
            faults += [f"the network interface {name} is down" for name in down]
        elif down == names:
            faults.append(f"no interface that {variable} allows is up")
    return faults


def port_faults(environ: Mapping[str, str], root: Path = Path("/")) -> list[str]:
    """Reports missing or inactive InfiniBand ports.

    NCCL skips inactive ports, so one active port is enough, or one for each entry of NCCL_IB_HCA if that is set.
    """
    is_up = infiniband_ports(root)
    if HCA not in environ:
        return ["no port of any InfiniBand device is active"] if is_up and not any(is_up.values()) else []
    faults = []
    for item, names in match_names(environ[HCA], list(is_up)).items():
        if any(is_up[name] for name in names):
            continue
        if item.startswith("^"):
            if is_up:  # a node without InfiniBand has nothing to exclude
                faults.append(f"no port of an InfiniBand device that {HCA} allows is active")
        elif not names:
            faults.append(f"InfiniBand device `{item}` in {HCA} does not exist")
        else:
            faults.append(f"no port of {item} is active")
    return faults


def plugin_faults(environ: Mapping[str, str], load: Callable[[str], object] = ctypes.CDLL) -> list[str]:
    """Reports a required network plugin that fails to load.

    This loads the library, so call it in a separate process that was started with the ranks' LD_LIBRARY_PATH.
    """
    requested = requested_plugins(environ)
    if requested == ["none"]:
        return []
    candidates = _candidate_plugins(environ)
    if not candidates and any(name.startswith("FI_CXI_") for name in environ):
        return ["no RCCL or NCCL network plugin was found: data would go over TCP (is the site's module loaded?)"]
    faults = [_plugin_fault(plugin.path or plugin.name, load) for plugin in candidates]
    if not faults or not all(faults):
        return []
    name = ",".join(requested) or candidates[0].name
    reasons = "; ".join(filter(None, faults))
    return [f"the network plugin {name} does not load: {reasons}"]


def _candidate_plugins(environ: Mapping[str, str]) -> list[Plugin]:
    """Returns the plugins of which one must load: those that the user has requested, or else the installed defaults."""
    plugins = network_plugins(environ)
    if requested_plugins(environ):
        return plugins[: -len(DEFAULT_PLUGINS)]
    return [plugin for plugin in plugins if plugin.path]  # NCCL and RCCL use the first that exists


def _plugin_fault(name: str, load: Callable[[str], object]) -> str | None:
    """Returns why a library does not load as a network plugin, or None if it does."""
    try:
        library = load(name)
    except OSError as error:
        return str(error)
    if not any(hasattr(library, symbol) for symbol in PLUGIN_SYMBOLS):
        return f"{name} is not a network plugin"
    return None


def fabric_address(environ: Mapping[str, str], root: Path = Path("/")) -> str | None:
    """Returns the IPv4 address of the first interface in NCCL_SOCKET_IFNAME that is up and has one, or None."""
    is_up = interfaces(root)
    for names in match_names(environ.get(SOCKET, ""), list(is_up)).values():
        for name in names:
            if is_up[name] and (address := ipv4_address(name)):
                return address
    return None
