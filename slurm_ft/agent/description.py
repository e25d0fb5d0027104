"""Describes a node for the comparison between a joining job and its peers (join/fit.py). These functions may block."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping

from slurm_ft.core.spec import ReplicaSpec
from slurm_ft.node.gpu_visibility import VNIS, bus_ids, shared_vni, with_overrides
from slurm_ft.node.gpus import all_gpus
from slurm_ft.node.interfaces import GLOO, SOCKET, allowed_interfaces, infiniband_ports, usable_interfaces
from slurm_ft.node.nccl_plugins import network_plugins
from slurm_ft.node.rank_command import detect_launcher, needs_launcher_hook
from slurm_ft.wire.job_messages import Listener, NodeTraits, Peer
from slurm_ft.wire.state_network import StateNetwork, listen


def node_traits(replica: ReplicaSpec) -> NodeTraits:
    """Returns what the ranks would get from this node and from the caller's job step."""
    gpus = all_gpus()
    platform = gpus[0].platform if gpus else ""
    environ = with_overrides({**os.environ, **shared_vni(os.environ)}, replica.environment, platform)
    visible = bus_ids(environ, gpus, platform)
    return {
        "platform": platform if visible else "",
        "gpus": len(visible),
        "vni": environ.get(VNIS, "").partition(",")[0],
        "nccl_uses_tcp": nccl_uses_tcp(replica, environ),
    }


def nccl_uses_tcp(replica: ReplicaSpec, environ: Mapping[str, str]) -> bool:
    """Follows NCCL and RCCL, which take the network in NCCL_NET, else a plugin, else InfiniBand, and else TCP."""
    if network := environ.get("NCCL_NET"):
        return network.lower() == "socket"
    plugins = network_plugins(environ)
    is_wrapped = needs_launcher_hook(replica.command) and not detect_launcher(replica.command)
    may_bring_plugin = bool(replica.image) or is_wrapped
    # A job step with a VNI is on Slingshot, where every container or script for several nodes brings one.
    has_hidden_plugin = bool(plugins) and may_bring_plugin and VNIS in environ
    if has_hidden_plugin or any(plugin.path for plugin in plugins):
        return False
    return environ.get("NCCL_IB_DISABLE", "0") != "0" or not any(infiniband_ports().values())


def describe_peer(replica: ReplicaSpec, host: str, route: str, state: StateNetwork) -> Peer:
    """Describes an agent's node, and from now on answers probes on each network that its ranks use.

    `route` is the node's address toward the controller, at which torchft's servers are too.
    """
    environ = {**os.environ, **replica.environment}
    interfaces = usable_interfaces()
    names = {interface.address: interface.name for interface in interfaces}
    for_gloo = allowed_interfaces(f"={environ.get(GLOO, '')}", interfaces)
    nccl_pattern = environ.get(SOCKET, "")
    # What NCCL picks among the interfaces that are not excluded depends on its version.
    for_nccl = [] if nccl_pattern.startswith("^") else allowed_interfaces(nccl_pattern, interfaces)[:1]
    for_all = [route, state.address, *(interface.address for interface in for_gloo)]

    listeners: list[Listener] = []
    addresses = dict.fromkeys([*for_all, *(interface.address for interface in for_nccl)])
    for address in filter(None, addresses):
        with contextlib.suppress(OSError):  # this node has lost the address, which says nothing about a job
            network = names.get(address, address)
            entry = listen(address, f"peer,{host}")
            listeners.append({"network": network, "entry": entry, "is_for_nccl": address not in for_all})
    return {
        "host": host,
        "traits": node_traits(replica),
        "listeners": listeners,
        "addresses": list(names),
        "state_address": state.address,
    }
