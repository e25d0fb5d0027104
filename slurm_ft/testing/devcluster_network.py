"""Network namespaces for the nodes of a test cluster (`--netns`), with partitions and throttling."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from slurm_ft.errors import LaunchError, UsageError

PROGRAMS = ("ip", "tc", "nsenter", "unshare", "mount")
PACKAGES = "apt-get install iproute2 util-linux"
BRIDGE = re.compile(r"sft[0-9a-f]{6}")
BLOCK = "198.18"
FAST_BLOCK = "198.19"
FIRST_HOST = 11
FRONT_END = "eth0"
MAX_FAST_LINKS = 10  # device names have room for one digit
MIN_BURST = 32 * 1024
BURST_SECONDS = 0.01
COMMAND_TIMEOUT = 10.0

ENTER = 'hostname "$1" && mount --bind "$2" /etc/hosts && shift 2 && exec "$@"'
"""Sets the hostname and /etc/hosts in a node's new namespaces, then runs the command."""


def machine() -> str:
    """Returns this machine's short hostname, as used in slurm.conf."""
    return socket.gethostname().split(".")[0]


def cluster_id(folder: Path) -> str:
    """Returns a six-character hash of the directory. Network device names are limited to 15 characters."""
    return hashlib.blake2s(os.fsencode(folder)).hexdigest()[:6]


def unavailable_reason() -> str:
    """Returns why network namespaces are unavailable, or '' if they work."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    path = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin", "/sbin"])
    if missing := [name for name in PROGRAMS if shutil.which(name, path=path) is None]:
        return f"not installed on this machine: {', '.join(missing)} ({PACKAGES})"
    name = f"sft-try-{os.getpid()}"
    try:
        _run("ip", "netns", "add", name)
    except LaunchError as error:
        return f"this kernel or container allows no network namespaces: {error.message}"
    _try_run("ip", "netns", "delete", name)
    return ""


class Network:
    """One network namespace per node, connected by a bridge on which this machine has the first address.

        machine  198.18.N.1    bridge sftXXXXXX    (XXXXXX is the cluster ID)
        node1    198.18.N.11   sftXXXXXX.1  <->  eth0 in the namespace sft-XXXXXX-node1
                 198.19.R.11   sftXXXXXX.1hR <-> hsnR, for each of `fast_links` rails

    Rail R has the bridge sftXXXXXX.hR. This machine has no address there, so all clusters can use the same ones.

    RFC 2544 reserves these addresses for testing. A disconnected node keeps its link but loses all packets, as after a
    switch failure. All state lives in the kernel.
    """

    def __init__(self, folder: Path, hosts: tuple[str, ...], fast_links: int = 0) -> None:
        self._folder = folder
        self._hosts = hosts
        self._rails = {f"hsn{rail}": rail for rail in range(fast_links)}
        self.interfaces = (FRONT_END, *self._rails)
        self.id = cluster_id(folder)
        self.bridge = f"sft{self.id}"

    # -- names

    def namespace(self, host: str) -> str:
        return f"sft-{self.id}-{host}"

    def link(self, host: str, interface: str = FRONT_END) -> str:
        """Returns the bridge-side device of a node's veth pair."""
        rail = "" if interface == FRONT_END else f"h{self._rails[interface]}"
        return f"{self.bridge}.{self._hosts.index(host) + 1}{rail}"

    def address(self, subnet: int, host: str, interface: str = FRONT_END) -> str:
        prefix = f"{BLOCK}.{subnet}" if interface == FRONT_END else f"{FAST_BLOCK}.{self._rails[interface]}"
        return f"{prefix}.{FIRST_HOST + self._hosts.index(host)}"

    def _bridge(self, interface: str) -> str:
        return self.bridge if interface == FRONT_END else f"{self.bridge}.h{self._rails[interface]}"

    def _selected(self, interface: str) -> tuple[str, ...]:
        """Returns the named interface, or all for ''."""
        if interface and interface not in self.interfaces:
            hint = f"the nodes have {', '.join(self.interfaces)}; `up --fast-links N` adds more"
            raise UsageError(f"unknown interface {interface!r}", hint=hint)
        return (interface,) if interface else self.interfaces

    @property
    def hosts_file(self) -> Path:
        return self._folder / "hosts"

    # -- making and removing

    def choose_subnet(self) -> int:
        """Returns a third address octet that is unused on this machine. It is not reserved."""
        used = set(re.findall(rf"\b{re.escape(BLOCK)}\.(\d+)\.", _run("ip", "-o", "-4", "addr", "show")))
        start = int(self.id, 16)
        for offset in range(256):
            if str(number := (start + offset) % 256) not in used:
                return number
        raise LaunchError(f"all of {BLOCK}.0.0/16 is in use on this machine")

    def make(self, subnet: int) -> None:
        """Creates the bridge, namespaces and links, replacing those of an earlier cluster in this directory."""
        if reason := unavailable_reason():
            raise UsageError(f"--netns is not possible: {reason}", hint="omit --netns to use this machine's network")
        self.remove()
        named = {f"{BLOCK}.{subnet}.1": machine(), **{self.address(subnet, host): host for host in self._hosts}}
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for address, name in named.items())]
        self.hosts_file.write_text("\n".join(lines) + "\n")
        # A bridge without its own MAC address uses that of a port, and changes it when that port is cut. All other
        # nodes would then lose this machine until their ARP entries expire.
        _run("ip", "link", "add", self.bridge, "address", f"02:00:00:00:{subnet:02x}:01", "type", "bridge")
        _run("ip", "link", "set", self.bridge, "alias", str(self._folder)[-255:])
        _run("ip", "addr", "add", f"{BLOCK}.{subnet}.1/24", "dev", self.bridge)
        _run("ip", "link", "set", self.bridge, "up")
        for interface in self._rails:
            _run("ip", "link", "add", self._bridge(interface), "up", "type", "bridge")
        for host in self._hosts:
            _run("ip", "netns", "add", self.namespace(host))
            _run("ip", "-n", self.namespace(host), "link", "set", "lo", "up")
            for interface in self.interfaces:
                self._make_link(subnet, host, interface)

    def _make_link(self, subnet: int, host: str, interface: str) -> None:
        link = self.link(host, interface)
        namespace = self.namespace(host)
        inside = ("ip", "-n", namespace)
        _run("ip", "link", "add", link, "type", "veth", "peer", "name", interface, "netns", namespace)
        _run("ip", "link", "set", link, "master", self._bridge(interface), "up")
        _run(*inside, "addr", "add", f"{self.address(subnet, host, interface)}/24", "dev", interface)
        _run(*inside, "link", "set", interface, "up")

    def remove(self) -> None:
        """Removes this cluster's namespaces and devices, if any."""
        _remove(self.id)

    # -- using

    def inside(self, host: str, command: list[str]) -> list[str]:
        """Wraps `command` to run with a node's network namespace, hostname and /etc/hosts."""
        return ["nsenter", f"--net=/run/netns/{self.namespace(host)}", *self._named(host, command)]

    def beside(self, command: list[str]) -> list[str]:
        """Wraps `command` so that this machine's hostname resolves to its bridge address, where Slurm then listens."""
        return self._named(machine(), command)

    def _named(self, name: str, command: list[str]) -> list[str]:
        private = ["unshare", "--mount", "--uts", "--propagation", "slave"]
        return [*private, "sh", "-c", ENTER, "sh", name, str(self.hosts_file), *command]

    def cut(self, host: str, interface: str = "") -> None:
        """Silently drops all packets to and from the node, on one interface or on all."""
        for name in self._selected(interface):
            _run("ip", "link", "set", self.link(host, name), "nomaster")

    def heal(self, host: str, interface: str = "") -> None:
        """Reconnects one interface or all, and removes any throttling."""
        for name in self._selected(interface):
            _run("ip", "link", "set", self.link(host, name), "master", self._bridge(name))
        for options, device in self._ends(host, interface):
            _try_run("tc", *options, "qdisc", "del", "dev", device, "root")

    def is_cut(self, host: str) -> bool:
        links: list[dict[str, Any]] = json.loads(_run("ip", "-json", "link", "show", self.link(host)))
        return "master" not in links[0]

    def slow(self, host: str, delay: str = "", rate: str = "", interface: str = "") -> None:
        """Adds packet delay or a bandwidth limit (in tc syntax) in both directions, to one interface or to each."""
        if not delay and not rate:
            raise UsageError("no delay or rate was given", hint="give --delay 50ms, --rate 10mbit, or both")
        if delay:
            discipline = ["netem", "delay", delay, *(["rate", rate] if rate else [])]
        else:
            discipline = _token_bucket(rate, MIN_BURST)
        try:
            for options, device in self._ends(host, interface):
                replace = ("tc", *options, "qdisc", "replace", "dev", device, "root")
                _run(*replace, *discipline)
                if not delay:
                    _run(*replace, *_token_bucket(rate, _burst(options, device)))
        except LaunchError as error:
            if "kind is unknown" not in error.message:
                raise
            hint = "--rate alone needs no netem" if delay else "load the module sch_tbf"
            raise UsageError(f"this kernel has no queueing discipline `{discipline[0]}`", hint=hint) from None

    def _ends(self, host: str, interface: str) -> list[tuple[list[str], str]]:
        ends: list[tuple[list[str], str]] = []
        for name in self._selected(interface):
            ends.append(([], self.link(host, name)))
            ends.append((["-n", self.namespace(host)], name))
        return ends


def _token_bucket(rate: str, burst: int) -> list[str]:
    return ["tbf", "rate", rate, "burst", str(burst), "latency", "400ms"]


def _burst(options: list[str], device: str) -> int:
    """Returns the bucket size for a throttled device. The rate is read back, so that only tc parses its units.

    A small bucket overflows whenever a timer is late, and makes the kernel split large packets. Both lower the rate.
    """
    disciplines = json.loads(_run("tc", *options, "-json", "qdisc", "show", "dev", device))
    return max(MIN_BURST, int(disciplines[0]["options"]["rate"] * BURST_SECONDS))


def sweep(in_use: Callable[[Path], bool]) -> list[str]:
    """Removes the networks of clusters for which `in_use(folder)` is false, and returns their IDs."""
    removed = []
    for bridge in json.loads(_run("ip", "-json", "-details", "link", "show", "type", "bridge") or "[]"):
        name = bridge.get("ifname", "")
        folder = bridge.get("ifalias", "")
        if BRIDGE.fullmatch(name) and folder and cluster_id(Path(folder)) == name[3:] and not in_use(Path(folder)):
            _remove(name[3:])
            removed.append(name[3:])
    return removed


def _remove(cluster: str) -> None:
    for line in _try_run("ip", "netns", "list").splitlines():
        name = line.split()[0] if line.strip() else ""
        if name.startswith(f"sft-{cluster}-"):
            _try_run("ip", "netns", "delete", name)
    for line in _try_run("ip", "-brief", "link", "show").splitlines():
        name = line.split()[0].partition("@")[0]
        if name == f"sft{cluster}" or name.startswith(f"sft{cluster}."):
            _try_run("ip", "link", "delete", name)


def _run(*command: str) -> str:
    """Returns a command's stdout. Raises LaunchError with its stderr if it fails."""
    path = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin", "/sbin"])
    try:
        result = subprocess.run(
            command,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT,
            check=False,
            env={**os.environ, "PATH": path},
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LaunchError(f"`{' '.join(command)}` failed: {error}") from None
    if result.returncode:
        raise LaunchError(f"`{' '.join(command)}` failed: {result.stderr.strip()}")
    return result.stdout


def _try_run(*command: str) -> str:
    """Returns a command's stdout, or '' if it fails."""
    try:
        return _run(*command)
    except LaunchError:
        return ""
