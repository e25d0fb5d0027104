"""Implements torchft's CheckpointTransport interface with a `Donor` for sending and a `Fetch` for receiving."""

from __future__ import annotations

import functools
import math
import os
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, TypeVar

from torchft.checkpointing.transport import CheckpointTransport

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.node.interfaces import Interface, usable_interfaces
from slurm_ft.train import notices
from slurm_ft.train.replicas.healing.transport import pickled
from slurm_ft.train.replicas.healing.transport.cards import PeerAddresses, allowed_cards, divide
from slurm_ft.train.replicas.healing.transport.donor import Donor, ServedState
from slurm_ft.train.replicas.healing.transport.fabric import expose_memory
from slurm_ft.train.replicas.healing.transport.frozen import frozen_first, frozen_numbers
from slurm_ft.train.replicas.healing.transport.receiver import Fetch, PartialState
from slurm_ft.train.replicas.healing.transport.routes import Avoided, Lane, Route, routes_over
from slurm_ft.train.replicas.healing.transport.wire import TransportError, transport_key
from slurm_ft.train.runtime import gpu, progress
from slurm_ft.train.runtime.timeouts import default_timeouts
from slurm_ft.train.state.chunks import CHUNK_BYTES, ChunkedTensors
from slurm_ft.train.state.codec import flatten

T = TypeVar("T")
CONNECTIONS = max(2, min(4, len(os.sched_getaffinity(0))))
"""Two connections were fastest over loopback on 2 cores. A real network needs several streams to reach its
bandwidth."""
STALL_SECONDS = 10.0
QUERY_SECONDS = 3.0


@dataclass
class _Totals:
    """The transfers that make up one heal, including prefetches."""

    bytes: int = 0
    put: int = 0
    seconds: float = 0.0
    sources: set[tuple[PeerAddresses, Route]] = field(default_factory=set)

    def add(self, fetch: Fetch, seconds: float) -> None:
        self.bytes += fetch.incoming.bytes_received
        self.put += fetch.incoming.bytes_put
        self.seconds += seconds
        self.sources |= fetch.sources


def _choose_backend(requested: str | None) -> str:
    """Returns the requested backend, or the run's setting. Raises UsageError if it is unknown."""
    backend = requested or os.environ.get(env.STATE_TRANSPORT) or "auto"
    if not env.STATE_TRANSPORTS.fullmatch(backend):
        raise UsageError(f"unknown state transport `{backend}`", env.STATE_TRANSPORT_HINT)
    return backend


def _cards_for_heals() -> list[Interface]:
    try:
        return allowed_cards(os.environ, usable_interfaces())
    except OSError as error:  # a sandbox may deny netlink, which must not stop the training
        notices.warn("heal-interfaces", f"cannot list the network interfaces, so heals use only one: {error}")
        return []


class PeerTransport(CheckpointTransport[T]):  # type: ignore[misc]
    """Sends this rank's state to healing peers, and receives theirs. Pass it as a Manager's `checkpoint_transport`.

    Args:
        timeout: How long a receiver may wait for this rank to reach the requested step.
        host: The name or address at which peers reach this node. Defaults to the hostname. Transfers prefer the
            fast network cards that both nodes have.
        key: The shared secret. Defaults to a key derived from the run's secret.
        connections: The number of parallel connections for receiving. Each donor gets at least one per card.
        stall: Seconds without data after which a connection counts as broken. Defaults to the run's setting.
        into: A function that returns this rank's state. Tensors with matching path, shape and dtype are received in
            place.
        chunk_bytes: The size of the chunks that this rank sends.
        backend: How this rank receives tensors: `auto`, `tcp`, `fabric` or `fabric:PROVIDER`. Defaults to
            SLURM_FT_STATE_TRANSPORT.

    Attributes:
        torn: Whether a failed in-place transfer has partly overwritten this rank's state. `slurm_ft.train.ft.Manager`
            does not commit until a transfer succeeds.
        asked_while_torn: Whether a peer has requested this rank's state while it was torn.
        bytes_received: The tensor bytes received in the last transfer.
        bytes_put: The part of `bytes_received` that arrived over libfabric.
        cards: The names of the network cards that the last transfer has chosen and used.
        local_tensors: A function that returns the tensors which differ between replicas (catch_up/interval.py).
        frozen_tensors: A function that returns the tensors which a receiver probably has. It gets only what differs.
        has_local_state: Whether this rank already has the local tensors, so that a heal leaves them out.
        trusted: Whether to load any pickled value that is signed with the run's key, rather than safe types only.
        pickles_state: Whether heals send a pickled copy of the state, like torchft's transport. Nothing is then
            read or written in place.
        before_receive: A function that the next `recv_checkpoint` calls first.
        is_aborted: A function that returns whether the quorum has failed, which ends the wait for a donor's state.
        quorum_id: A function that returns the ID of the current quorum, or None.
        overlap: Seconds for which the peers compute after a quorum, before they wait for this rank's transfer.

    Raises:
        UsageError: There is no secret, or the backend is unknown.
    """

    def __init__(
        self,
        timeout: timedelta,
        host: str | None = None,
        key: bytes | None = None,
        connections: int = CONNECTIONS,
        stall: float = STALL_SECONDS,
        into: Callable[[], Any] | None = None,
        chunk_bytes: int = CHUNK_BYTES,
        *,
        backend: str | None = None,
    ) -> None:
        self._backend = _choose_backend(backend)
        self._key = transport_key(os.environ) if key is None else key
        host = host or os.environ.get(env.STATE_ADDRESS) or socket.gethostname()
        self._node = host
        self._cards = _cards_for_heals()
        self._avoided: Avoided = {}
        if stall is STALL_SECONDS:
            stall = default_timeouts().get("transfer", stall)
        self._connections = connections
        self.stall = stall
        self.chunk_bytes = chunk_bytes
        self.local_tensors: Callable[[], list[Any]] = list
        self.frozen_tensors: Callable[[], list[Any]] = list
        self.has_local_state = False
        self.trusted = False
        self.pickles_state = False
        self.before_receive: Callable[[], None] | None = None
        self.is_aborted: Callable[[], bool] = lambda: False
        self.quorum_id: Callable[[], int | None] = lambda: None
        self.overlap = 0.0
        self._running: Fetch | None = None
        self._totals = _Totals()
        self.into = into
        self.torn = False
        self.asked_while_torn = False
        self.bytes_received = 0
        self.bytes_put = 0
        self.cards: set[str] = set()
        self._partial: PartialState | None = None
        self._donor = Donor(self._key, timeout.total_seconds(), stall, host)

    def metadata(self) -> str:
        """Returns the address that receivers pass to `recv_checkpoint`."""
        return PeerAddresses(self._node, self._donor.port, tuple(self._cards)).url()

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: T, timeout: timedelta) -> None:
        """Serves a state until `disallow_checkpoint`. Its tensors are read in place and must not change until then.

        Args:
            dst_ranks: Unused: any peer with the key may fetch the state.
            step: The sync step of the state.
            state_dict: The state.
            timeout: Unused: this method does not wait.

        Raises:
            TransportError: A failed transfer has partly overwritten this rank's state.
        """
        if self.torn:
            self.asked_while_torn = True
            raise TransportError("cannot send this rank's state: a failed transfer has partly overwritten it")
        whole = pickled.pack(state_dict) if self.pickles_state else state_dict
        served = self._serve(step, whole, [])
        local = self.local_tensors()
        if local:
            served.shared = self._serve(step, state_dict, local)
        self._donor.allow(served)

    def _serve(self, step: int, state: Any, omit: list[Any]) -> ServedState:
        """Splits a state into the chunks that a donor serves, without the tensors in `omit`."""
        skeleton, numbered = flatten(state, omit)
        frozen = frozen_numbers(numbered, self.frozen_tensors())
        tensors = frozen_first(numbered, frozen, self.chunk_bytes).tensors
        return ServedState(step, skeleton, ChunkedTensors(tensors, self.chunk_bytes), frozen)

    def disallow_checkpoint(self) -> None:
        """Stops serving the state, and waits until no peer is reading it."""
        self._donor.disallow()

    def on_failed_vote(self) -> None:
        """Refuses the receivers of the current quorum that have not connected yet."""
        self._donor.refuse(self.quorum_id())

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> T:
        """Fetches a state from a donor.

        Args:
            src_rank: Unused.
            metadata: The donor's `metadata()`.
            step: The sync step to fetch.
            timeout: How long to wait for the donor to reach `step`. The transfer itself ends only if it stalls.

        Returns:
            The donor's state.

        Raises:
            TimeoutError: The donor did not respond within `timeout`.
            TransportError: The donor is unreachable, has another step or secret, or sent a state that cannot be
                decoded.
        """
        began = time.monotonic()
        before_receive = self.before_receive
        self.before_receive = None
        if before_receive is not None:
            before_receive()
        own = None
        if self.into is not None and not self.pickles_state:
            own = self.into()
        request = {"step": step, "shared": self.has_local_state, "quorum": self.quorum_id()}
        received = self._fetch_into([metadata], request, timeout.total_seconds(), own)
        self.torn = False
        self.asked_while_torn = False
        self._partial = None
        paused = max(time.monotonic() - began - self.overlap, 0.0)
        self._report_and_reset_totals(paused)
        state: T = pickled.unpack(received) if self.pickles_state else received
        return state

    def _fetch_into(self, donors: Sequence[str], request: dict[str, Any], wait: float, own: Any) -> Any:
        """Runs one transfer and returns the state. It overwrites the matching tensors of `own`, even if it fails."""
        began = time.monotonic()
        lanes = self._lanes([PeerAddresses.parse(donor) for donor in donors])
        expose = functools.partial(expose_memory, self._backend, self._node)
        fetch = Fetch(lanes, request, began + wait, self.stall, self._partial, expose, self.is_aborted)
        self._running = fetch
        try:
            return fetch.run(own, self.trusted)
        finally:
            # Only a complete heal clears this: a prefetch leaves a mix of steps, even if it succeeds.
            if own is not None and fetch.incoming.wrote:
                self.torn = True
            self._partial = fetch.incoming.partial
            self._running = None
            self.bytes_received = fetch.incoming.bytes_received
            self.bytes_put = fetch.incoming.bytes_put
            self.cards = {route.card.name for _, route in fetch.sources if route.card}
            self._totals.add(fetch, time.monotonic() - began)

    def _lanes(self, donors: Sequence[PeerAddresses]) -> list[Lane]:
        """Returns the same number of lanes for each donor on each of this rank's cards."""
        rank = int(os.environ.get("LOCAL_RANK") or 0)
        ranks = int(os.environ.get("LOCAL_WORLD_SIZE") or 1)
        own, others = divide(self._cards, rank, ranks, gpu.bus_id())
        # Each of the rank's own cards leads one order. The cards behind it take over if it fails.
        orders = [own[first:] + own[:first] + others for first in range(max(len(own), 1))]
        pairs = [(donor, cards) for cards in orders for donor in donors]
        lanes_per_pair = math.ceil(max(self._connections, 1) / len(pairs))
        return [self._lane(donor, cards) for donor, cards in pairs * lanes_per_pair]

    def _lane(self, peer: PeerAddresses, cards: Sequence[Interface]) -> Lane:
        return Lane(peer, routes_over(cards, peer), self._key, self._avoided)

    def _report_and_reset_totals(self, paused: float) -> None:
        """Reports a heal's transfers to the agent, and resets the totals. `paused` is how long the peers waited."""
        totals = self._totals
        self._totals = _Totals()
        addresses = {route.card.address if route.card else self._node for _, route in totals.sources}
        if totals.put:  # libfabric has chosen its own card, and these have carried the requests
            addresses = {self._node}
        if self.failed_cards:
            names = ", ".join(self.failed_cards)
            notices.warn("heal-cards", f"a heal to {self._node} has had no connection over {names}, and may be slow")
        if self._backend.startswith("fabric") and totals.put < totals.bytes:
            notices.warn("heal-tcp", "a heal has fallen back from libfabric to TCP; the ranks' logs say why")
        progress.send(
            "transfer",
            bytes=totals.bytes,
            seconds=totals.seconds,
            paused=paused,
            transport="fabric" if totals.put else "tcp",
            donors=len({donor for donor, _ in totals.sources}),
            address=min(addresses, default=self._node),
            addresses=sorted(addresses),
        )

    @property
    def failed_cards(self) -> list[str]:
        """The names of the network cards over which a peer was unreachable, although it answered on another."""
        return sorted({route.card.name for route in list(self._avoided) if route.card})

    @property
    def receiving(self) -> bool:
        """Whether a transfer to this rank is under way. A stalled transfer ends by itself."""
        fetch = self._running
        return fetch is not None and fetch.started

    # -- outside the quorum (catch_up/)

    def offer(self, name: str, step: int, state: Any) -> None:
        """Serves a state in place, without its local tensors, until `withdraw(name)`."""
        self._donor.offer(name, self._serve(step, state, self.local_tensors()))

    def withdraw(self, name: str) -> None:
        """Stops serving the offer `name`, and disconnects the peers that read it."""
        self._donor.withdraw(name)

    def offer_read_at(self, name: str) -> float:
        """Returns when a peer last read the offer `name` (time.monotonic())."""
        return self._donor.offer_read_at(name)

    def prefetch(self, donors: Sequence[str], name: str, step: int, own: Any) -> Any:
        """Fetches and returns an offer, into the tensors of `own`. The next transfer keeps the chunks that match."""
        return self._fetch_into(donors, {"step": step, "offer": name}, QUERY_SECONDS, own)

    def forget_chunks(self) -> None:
        """Keeps the next transfer from reusing the memory of the last one, which was of another state."""
        self._partial = None

    def answer_queries(self, handler: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
        """Sets the function that responds to a peer's `query`. It runs in another thread."""
        self._donor.on_query = handler

    def query(self, peer: str, request: dict[str, Any]) -> dict[str, Any]:
        """Sends a request to the peer with this `metadata()`, and returns its response."""
        lane = self._lane(PeerAddresses.parse(peer), self._cards)
        lane.prefer_default()
        connection, response = lane.request({"query": request}, time.monotonic() + self.stall, QUERY_SECONDS)
        connection.close()
        return response

    def shutdown(self, wait: bool = True) -> None:
        """Closes the listening port. Open connections end when their receivers disconnect. `wait` is ignored."""
        self._donor.close()
