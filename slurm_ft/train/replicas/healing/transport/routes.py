"""Connects to a peer over the best route that works, and remembers the routes that have failed.

The routes are the fast cards, then the slower cards, and last the donor's default address. Cards on which the donor
does not answer cost 1.25 s in all. A card that fails during a transfer costs about 4 s, and the chunks that have
arrived are kept. After two cards that connect but deliver nothing, as with a wrong MTU, the default address is next.
"""

from __future__ import annotations

import contextlib
import logging
import math
import select
import socket
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from slurm_ft.node.interfaces import Interface
from slurm_ft.train.replicas.healing.transport import wire
from slurm_ft.train.replicas.healing.transport.cards import PeerAddresses, counterpart
from slurm_ft.train.replicas.healing.transport.wire import PeerGone, PeerRefused

logger = logging.getLogger(__name__)

HEAD_START = 0.25
PROBE_SECONDS = 1.0
"""The time that the best route has alone, and then together with all others. The peer's kernel answers, so a busy
peer is as fast as an idle one."""
AVOID_SECONDS = 300.0
POLL_MILLISECONDS = 500


class Route(NamedTuple):
    """A peer's address, and this node's card toward it. The default route has no card: the kernel chooses."""

    host: str
    port: int
    card: Interface | None = None

    def dial(self, seconds: float) -> socket.socket:
        # Where several cards share a subnet, the site's routing rules select one by the source address.
        source = (self.card.address, 0) if self.card else None
        return socket.create_connection((self.host, self.port), seconds, source)


Avoided = dict[Route, float]
"""Until when each failed route is left out (time.monotonic()). All lanes of a rank share one."""


def routes_over(cards: Sequence[Interface], peer: PeerAddresses) -> list[Route]:
    """Returns a route for each of this node's `cards` that the peer has too."""
    routes = []
    for card in cards:
        far = counterpart(card, cards, peer)
        # An equal address belongs to this node, or to a private network that every node has.
        if far is not None and far.address != card.address:
            routes.append(Route(far.address, peer.port, card))
    return routes


class Lane:
    """A sequence of connections to one peer, for one thread. Each takes the first of `routes` that works.

    A dead peer fails on all routes. So a route is only a suspect until the peer has answered on another one.
    """

    def __init__(self, peer: PeerAddresses, routes: Sequence[Route], key: bytes, avoided: Avoided) -> None:
        self.peer = peer
        self._default = Route(peer.host, peer.port)
        self._routes = list(dict.fromkeys([*routes, self._default]))
        self._key = key
        self._avoided = avoided
        self._suspects: dict[Route, str] = {}
        self.route = self._default
        """The route of the latest connection."""

    def prefer_default(self) -> None:
        """Moves the default route to the front."""
        self._routes.sort(key=lambda route: route != self._default)

    def note_failure(self, error: PeerGone) -> None:
        """Makes the next connection take another route if `watch_link` has ended the latest.

        Other failures say nothing about the route: either side may have been busy, or an offer may have changed.
        """
        if error.waited > wire.LINK_SECONDS / 2:
            self._suspects[self.route] = str(error)

    def request(
        self,
        message: dict[str, Any],
        deadline: float,
        stall: float,
        keeps_waiting: Callable[[], bool] = lambda: False,
    ) -> tuple[wire.Connection, dict[str, Any]]:
        """Returns an authenticated connection, and the response to `message`.

        Silence counts as a stall only once `keeps_waiting()` is false.
        Raises PeerGone, PeerRefused, or TimeoutError if there is no connection at `deadline`.
        """
        connection = self._connect(deadline, stall)
        try:
            self._authenticate(connection, deadline)
            connection.send_message({**message, "watch": self.route.card is not None})
            response = _await_response(connection, keeps_waiting)
        except BaseException:
            connection.close()
            raise
        self._avoid_suspects()
        return connection, response

    def _connect(self, deadline: float, stall: float) -> wire.Connection:
        remaining = deadline - time.monotonic()
        if remaining <= 0:
            raise TimeoutError("connecting to the donor timed out")
        try:
            stream = self._dial(min(remaining, stall))
        except OSError as error:
            raise PeerGone(f"the donor cannot be reached: {error}") from None
        if self.route.card:
            wire.watch_link(stream)
        return wire.Connection(stream, math.inf, stall)

    def _authenticate(self, connection: wire.Connection, deadline: float) -> None:
        connection.deadline = min(deadline, time.monotonic() + wire.HANDSHAKE_SECONDS)
        try:
            wire.client_handshake(connection, self._key)
        except TimeoutError:
            if time.monotonic() < deadline:
                raise PeerGone("the handshake with the donor timed out") from None
            raise
        except PeerRefused as error:
            if self.route.card:  # in this card's network, another machine may have the address
                self._suspects[self.route] = str(error)
                raise PeerGone(str(error)) from None
            raise
        connection.deadline = math.inf

    def _candidates(self) -> list[Route]:
        """Returns the routes that are neither suspects nor avoided, or else the default route."""
        now = time.monotonic()
        unsuspected = [route for route in self._routes if route not in self._suspects]
        usable = [route for route in unsuspected if self._avoided.get(route, now) <= now]
        return usable if usable else [self._default]

    def _dial(self, seconds: float) -> socket.socket:
        """Connects over the best candidate. If that does not answer quickly, probes all, and takes the best left."""
        candidates = self._candidates()
        self.route = candidates[0]
        if candidates != [self._default]:
            with contextlib.suppress(OSError):
                return self.route.dial(HEAD_START)
            with ThreadPoolExecutor(len(candidates)) as pool:
                pool.map(self._probe, candidates)
            self.route = self._candidates()[0]
        return self.route.dial(seconds)

    def _probe(self, route: Route) -> None:
        try:
            route.dial(PROBE_SECONDS).close()
        except OSError as error:
            self._suspects[route] = str(error)

    def _avoid_suspects(self) -> None:
        """Makes all lanes avoid the suspects for a while, now that the peer has answered on another route."""
        self._suspects.pop(self.route, None)
        until = time.monotonic() + AVOID_SECONDS
        news = [f"{_name(route)} ({why})" for route, why in self._suspects.items() if route not in self._avoided]
        self._avoided.update(dict.fromkeys(self._suspects, until))
        self._suspects.clear()
        if news:
            logger.warning("no connection to %s over %s; using %s", self.peer.host, ", ".join(news), _name(self.route))


def _await_response(connection: wire.Connection, keeps_waiting: Callable[[], bool]) -> dict[str, Any]:
    began = time.monotonic()
    poller = select.poll()
    poller.register(connection.stream, select.POLLIN)
    while not poller.poll(POLL_MILLISECONDS) and keeps_waiting():
        pass
    try:
        return connection.receive_message()
    except PeerGone as error:
        if error.waited:  # the silence that `note_failure` judges has passed in poll, not in the failed call
            error.waited = time.monotonic() - began
        raise


def _name(route: Route) -> str:
    return route.card.name if route.card else "the default route"
