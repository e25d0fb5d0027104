"""Combines the ranks' reports of state transfers into one entry for each heal of a replica.

If the quorum precedes the forward pass, the peers' pause is an estimate: the transfer time within that step, less the
usual step time. With libfabric, the address is that of the node's default network card.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from slurm_ft.core.events import Event, get_int, get_number, occurred_at
from slurm_ft.observe import text
from slurm_ft.util.units import format_bytes

MAX_LINES = 50


@dataclass
class Transfer:
    """The state that one replica received from its peers.

    Attributes:
        replica: The receiving replica.
        attempt: Its attempt.
        ended: When the last rank had its state, as a Unix time.
        bytes: The bytes received by all ranks.
        seconds: The transfer time of the slowest rank.
        paused: The longest part of a rank's transfer for which the peers waited, in seconds.
        donors: The most replicas that one rank received from.
        ranks: The ranks that have reported.
        transports: `tcp`, `fabric`, or both if the ranks differ.
        addresses: The addresses of the receiving ranks, which identify the network cards.
    """

    replica: int
    attempt: int
    ended: float = 0.0
    bytes: int = 0
    seconds: float = 0.0
    paused: float = 0.0
    donors: int = 0
    ranks: set[int] = field(default_factory=set)
    transports: set[str] = field(default_factory=set)
    addresses: set[str] = field(default_factory=set)

    @property
    def rate(self) -> float | None:
        """Bytes per second over all ranks, or None if no time was measured."""
        return self.bytes / self.seconds if self.seconds else None

    @property
    def transport(self) -> str:
        """`tcp`, `fabric` or `fabric+tcp`."""
        return "+".join(sorted(self.transports))


class Transfers:
    """Collects a run's transfers in `all`."""

    def __init__(self) -> None:
        self.all: list[Transfer] = []
        self._latest: dict[int, Transfer] = {}

    def add(self, event: Event) -> None:
        if not isinstance(event.replica, int):
            return
        data = event.data
        transfer = self._latest.get(event.replica)
        attempt = get_int(data, "attempt") or 0
        rank = get_int(data, "rank") or 0
        if transfer is None or transfer.attempt != attempt or rank in transfer.ranks:
            transfer = self._latest[event.replica] = Transfer(event.replica, attempt)
            self.all.append(transfer)
        transfer.ended = max(transfer.ended, occurred_at(event))
        transfer.bytes += get_int(data, "bytes") or 0
        transfer.seconds = max(transfer.seconds, get_number(data, "seconds") or 0.0)
        transfer.paused = max(transfer.paused, get_number(data, "paused") or 0.0)
        transfer.donors = max(transfer.donors, get_int(data, "donors") or 0)
        transfer.ranks.add(rank)
        transfer.transports.add(str(data.get("transport") or "?"))
        transfer.addresses.add(str(data.get("address") or "?"))
        if isinstance(addresses := data.get("addresses"), list):
            transfer.addresses.update(map(str, addresses))


def lines(transfers: Sequence[Transfer]) -> list[str]:
    if not transfers:
        return []
    shortened = f" (the last {MAX_LINES}; see `slurm-ft report --json`)" if len(transfers) > MAX_LINES else ""
    return [f"state transfers: {len(transfers)}{shortened}", *(f"  {_line(item)}" for item in transfers[-MAX_LINES:])]


def _line(transfer: Transfer) -> str:
    rate = "" if transfer.rate is None else f" ({format_bytes(transfer.rate)}/s)"
    others = f" and {len(transfer.addresses) - 1} more" if len(transfer.addresses) > 1 else ""
    return text.clean(
        f"replica {transfer.replica}, attempt {transfer.attempt}: {format_bytes(transfer.bytes)} in "
        f"{text.short(transfer.seconds)}{rate} over {transfer.transport} to {min(transfer.addresses)}{others} from "
        f"{text.plural(transfer.donors, 'donor')}; peers paused {text.short(transfer.paused)}"
    )


def to_json(transfer: Transfer) -> dict[str, Any]:
    return {
        "replica": transfer.replica,
        "attempt": transfer.attempt,
        "ended": text.iso(transfer.ended),
        "bytes": transfer.bytes,
        "seconds": text.rounded(transfer.seconds),
        "bytes_per_second": text.rounded(transfer.rate),
        "paused": text.rounded(transfer.paused),
        "transport": transfer.transport,
        "donors": transfer.donors,
        "ranks": len(transfer.ranks),
        "addresses": sorted(transfer.addresses),
    }
