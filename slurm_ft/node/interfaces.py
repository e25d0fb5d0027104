"""Lists a node's network interfaces, and matches their names as NCCL does."""

from __future__ import annotations

import fcntl
import os
import socket
import struct
from collections.abc import Sequence
from ipaddress import IPv4Network
from pathlib import Path
from typing import NamedTuple

from slurm_ft.node.gpus import read_kernel_file
from slurm_ft.util.files import read_number

SOCKET = "NCCL_SOCKET_IFNAME"
GLOO = "GLOO_SOCKET_IFNAME"
# from <linux/sockios.h>
SIOCGIFFLAGS = 0x8913
SIOCGIFADDR = 0x8915
SIOCGIFNETMASK = 0x891B
IFF_RUNNING = 0x40
FABRICS = ("ib", "hsn")
FABRIC_SPEED = 100_000.0
"""The prefixes of InfiniBand and Slingshot interfaces, and the speed to assume if their driver reports none."""
BRIDGES = ("docker", "podman", "virbr", "veth", "br-", "cni", "cali", "lxc", "cilium", "kube-")
TUNNELS = ("flannel", "tun", "tap", "vxlan", "wg", "tailscale")
VIRTUAL = BRIDGES + TUNNELS
"""Prefixes of interfaces whose reported speed means nothing."""


class Interface(NamedTuple):
    """`speed` is in Mbit/s, or 0 if it is unknown. `prefix` is the length of the netmask in bits."""

    name: str
    address: str
    speed: float
    prefix: int = 32

    @property
    def subnet(self) -> IPv4Network:
        return IPv4Network((self.address, self.prefix), strict=False)


def usable_interfaces() -> list[Interface]:
    """Returns the interfaces that have a link and an IPv4 address other than loopback or link-local."""
    usable = []
    for name in sorted(name for _, name in socket.if_nameindex()):
        address = ipv4_address(name)
        flags = _query(name, SIOCGIFFLAGS)
        is_running = flags and struct.unpack_from("H", flags)[0] & IFF_RUNNING
        is_routable = address and not address.startswith(("127.", "169.254."))
        if is_running and is_routable:
            prefix = int.from_bytes(_query(name, SIOCGIFNETMASK)[4:8], "big").bit_count()
            usable.append(Interface(name, address, _speed(name), prefix))
    return usable


def _speed(name: str) -> float:
    """Returns an interface's speed in Mbit/s, or 0 if it is unknown."""
    reported = read_number(Path("/sys/class/net", name, "speed"))
    if reported is not None and reported > 0:
        return reported
    return FABRIC_SPEED if name.startswith(FABRICS) else 0.0


def infiniband_ports(root: Path = Path("/")) -> dict[str, bool]:
    """Maps each InfiniBand port, as DEVICE:PORT, to whether it is active."""
    is_active = {}
    for port in sorted((root / "sys/class/infiniband").glob("*/ports/*")):
        device = port.parent.parent.name
        _, _, state = read_kernel_file(port / "state").partition(":")  # such as `4: ACTIVE`
        is_active[f"{device}:{port.name}"] = state.strip() == "ACTIVE"
    return is_active


def allowed_interfaces(pattern: str, interfaces: Sequence[Interface], route: str = "") -> list[Interface]:
    """Returns the interfaces that match a pattern, in its order.

    An exclusion also leaves out bridges and tunnels, except the one with the address `route`.
    """
    by_name = {item.name: item for item in interfaces}
    allowed = [by_name[name] for names in match_names(pattern, list(by_name)).values() for name in names]
    if pattern.startswith("^"):
        return [item for item in allowed if item.address == route or not item.name.startswith(VIRTUAL)]
    return allowed


def ipv4_address(name: str) -> str:
    """Returns an interface's IPv4 address, or ''."""
    result = _query(name, SIOCGIFADDR)
    return socket.inet_ntoa(result[4:8]) if result else ""


def _query(name: str, request: int) -> bytes:
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            return fcntl.ioctl(probe, request, struct.pack("256s", os.fsencode(name)[:15]))[16:]
    except OSError:
        return b""


def match_names(pattern: str, names: Sequence[str]) -> dict[str, list[str]]:
    """Maps each item of a pattern in NCCL_SOCKET_IFNAME syntax to the names that it matches.

    Items are prefixes, or exact names if the list starts with `=`. A list that starts with `^` is an exclusion and
    counts as one item. Names may have the form DEVICE:PORT.
    """
    exclude = pattern.startswith("^")
    pattern = pattern.removeprefix("^")
    exact = pattern.startswith("=")
    pattern = pattern.removeprefix("=")
    items = [item.strip() for item in pattern.split(",") if item.strip()]

    def matches(item: str, name: str) -> bool:
        prefix, _, number = item.partition(":")
        device, _, port = name.partition(":")
        if number and port and port != number:
            return False
        return device == prefix if exact else device.startswith(prefix)

    if exclude:
        return {f"^{pattern}": [name for name in names if not any(matches(item, name) for item in items)]}
    return {item: [name for name in names if matches(item, name)] for item in items}
