"""Decides over which network cards a rank heals, and how it tells its peers about them.

A rank's address is `slurm-ft://HOST:PORT`. On a node with several cards, `?hsn0=10.1.0.5/16&hsn1=...` follows. One
listener serves them all.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence
from ipaddress import IPv4Interface
from typing import NamedTuple
from urllib.parse import parse_qsl, urlencode

from slurm_ft import env
from slurm_ft.node.interfaces import FABRIC_SPEED, GLOO, SOCKET, Interface, allowed_interfaces
from slurm_ft.node.topology import count_ports, nearest_interfaces
from slurm_ft.train.replicas.healing.transport.wire import TransportError
from slurm_ft.train.runtime.communication.address import own_address, url_host

SCHEME = "slurm-ft"
ASSUMED_SPEED = 10_000.0
"""Mbit/s of a card whose driver reports no speed, so that it does not lose to a management port."""


class PeerAddresses(NamedTuple):
    """Where a rank listens. `host` is its default address, which needs none of the `cards`."""

    host: str
    port: int
    cards: tuple[Interface, ...] = ()

    def url(self) -> str:
        cards = urlencode({card.name: f"{card.address}/{card.prefix}" for card in self.cards}, safe="/")
        return f"{SCHEME}://{url_host(self.host)}:{self.port}?{cards}".removesuffix("?")

    @classmethod
    def parse(cls, url: str) -> PeerAddresses:
        """Reads the result of `url()`. Raises TransportError for anything else."""
        address, _, query = url.partition("?")
        scheme, _, rest = address.partition("://")
        host, _, port = rest.rpartition(":")
        if scheme != SCHEME or not host or not _is_port(port):
            raise TransportError(f"the donor uses another transport: {url[:80]!r}")
        try:
            named = {name: IPv4Interface(text) for name, text in parse_qsl(query)}
        except ValueError as error:
            raise TransportError(f"the donor's address is malformed: {error}") from None
        cards = tuple(Interface(name, str(card.ip), 0.0, card.network.prefixlen) for name, card in named.items())
        return cls(host.removeprefix("[").removesuffix("]"), int(port), cards)


def _is_port(text: str) -> bool:
    return text.isdecimal() and 0 < int(text) < 65536


def allowed_cards(environ: Mapping[str, str], interfaces: Sequence[Interface]) -> list[Interface]:
    """Returns the interfaces that heals may use, or none if the default address is the only choice."""
    chosen = _chosen_by_user(environ)
    if chosen == "none" or len(interfaces) < 2:
        return []
    front_end = _front_end(environ)
    pattern = _exclusions_of_nccl(environ) if chosen is None else chosen
    cards = allowed_interfaces(pattern, interfaces, front_end or "")
    default_speed_is_known = any(interface.address == front_end for interface in interfaces)
    if chosen is None and not default_speed_is_known:  # as with IPv6: an ordinary card may well be slower
        cards = [card for card in cards if card.speed >= FABRIC_SPEED]
    # Among equals the front-end card comes last, because it also carries the job's other traffic.
    return sorted(cards, key=lambda card: card.address == front_end)


def _chosen_by_user(environ: Mapping[str, str]) -> str | None:
    """Returns the pattern of the interfaces that the user has chosen for heals, or else for gloo."""
    for_heals = environ.get(env.STATE_INTERFACE)
    if for_heals:
        return for_heals
    for_gloo = environ.get(GLOO)
    if for_gloo and for_gloo != environ.get(env.DEFAULT_GLOO):
        return f"={for_gloo}"
    return None


def _exclusions_of_nccl(environ: Mapping[str, str]) -> str:
    """Returns a pattern that allows all interfaces except those that are excluded for NCCL.

    Names that are selected for NCCL do not count. With RDMA, they select only its bootstrap network, which is usually
    the slow one.
    """
    pattern = environ.get(SOCKET, "")
    return pattern if pattern.startswith("^") else "^"


def _front_end(environ: Mapping[str, str]) -> str | None:
    """Returns the IPv4 address by which the job knows this node, if it has one."""
    try:
        return socket.gethostbyname(own_address(environ))
    except OSError:
        return None


def divide(cards: Sequence[Interface], rank: int, ranks: int, gpu: str = "") -> tuple[list[Interface], list[Interface]]:
    """Returns the cards for one of a node's `ranks`, and the others in the order in which they replace those.

    The ranks share the cards of the speed that has the highest sum. With eight of them, each of eight ranks gets the
    one nearest to its GPU, whose PCI address is `gpu`, and a single rank gets all.
    """
    by_speed: dict[float, dict[str, Interface]] = {}
    for card in cards:
        by_speed.setdefault(card.speed or ASSUMED_SPEED, {})[card.name] = card
    speeds = sorted(by_speed, key=lambda speed: (speed * count_ports(by_speed[speed]), speed), reverse=True)
    if not speeds:
        return [], []
    share = max(len(by_speed[speeds[0]]) // ranks, 1)
    ordered = []
    for speed in speeds:
        names = nearest_interfaces(list(by_speed[speed]), gpu, rank * share)
        ordered += [by_speed[speed][name] for name in names]
    return ordered[:share], ordered[share:]


def counterpart(card: Interface, cards: Sequence[Interface], peer: PeerAddresses) -> Interface | None:
    """Returns the peer's card on the same rail as one of this node's `cards`: by subnet, name, and then position."""
    in_subnet = sorted(other for other in peer.cards if other.subnet == card.subnet)
    candidates = in_subnet if in_subnet else peer.cards
    for other in candidates:
        if other.name == card.name:
            return other
    if not in_subnet:
        return None
    position = sorted(own for own in cards if own.subnet == card.subnet).index(card)
    return in_subnet[position % len(in_subnet)]
