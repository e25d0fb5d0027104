"""A state from a peer: torchft's CheckpointTransport, in chunks, in parallel, verified, and for the run only.

torchft's HTTP transport serves the weights to whoever reaches the port, unpickles what a donor sends, copies
a state three times on its way, and starts again from nothing when a connection breaks. This one sends tensors from
where they are and receives them where they will be, and goes on from the next missing chunk after a broken connection,
also at another donor and in the next call, as long as the state has the same layout.

With `into` what arrives is written over the receiver's own state, where path, shape and dtype agree. A transfer that
breaks then leaves a state that is half the peer's: `torn` says so until a transfer has succeeded, and
`slurm_ft.train.ft.Manager` commits nothing on it.

`Donor` serves one step's state to holders of the run's key, `Fetch` gets it. Each connection has a thread of its own at
both ends. The receiver's takes the next missing chunk and asks for more before the answer is there, so the donor does
not wait for a question. A chunk counts when its digest is right; a connection that breaks gives its chunks back and is
made again.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, TypeVar

import xxhash
from torchft.checkpointing.transport import CheckpointTransport

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.native.errors import NativeError
from slurm_ft.train import transport_wire as wire
from slurm_ft.train.transport_chunks import CHUNK_BYTES, ChunkRow
from slurm_ft.train.transport_fabric import Landing, Sender, Target, open_landing
from slurm_ft.train.transport_wire import (
    PeerGone,
    Refused,
    Skeleton,
    TransportError,
    put_together,
    take_apart,
    transport_key,
)

__all__ = ["PeerGone", "PeerTransport", "Refused", "TransportError", "transport_key"]

logger = logging.getLogger(__name__)

# --- both ends of a transfer ---------------------------------------------------------------------------------------


STRANGERS = 64
"""Connections that have not proved themselves; more than that are closed at once."""


def digest(pieces: list[memoryview]) -> bytes:
    """16 bytes by which two chunks are the same. Fast, no secret: xxh3, 128 bit."""
    total = xxhash.xxh3_128()
    for piece in pieces:
        total.update(piece)
    return total.digest()


@dataclass
class ServedState:
    """A state that is being served. Digests are kept, so that several receivers cost one reading."""

    step: int
    skeleton: Skeleton
    row: ChunkRow
    digests: dict[int, bytes] = field(default_factory=dict)
    senders: dict[str, Sender] = field(default_factory=dict)
    opening: threading.Lock = field(default_factory=threading.Lock)

    def sender(self, provider: str, host: str) -> Sender:
        """One for each provider, until the state is no longer served. Raises NativeError."""
        with self.opening:
            if provider not in self.senders:
                self.senders[provider] = Sender(provider, host, self.row)
            return self.senders[provider]

    def close(self) -> None:
        for sender in self.senders.values():
            sender.close()

    def digest(self, chunk: int, pieces: list[memoryview]) -> bytes:
        known = self.digests.get(chunk)
        if known is None:
            known = self.digests[chunk] = digest(pieces)
        return known


class Donor:
    """Serves on a port of its own, on all addresses of this host, from `__init__` to `close`.

    Between `allow` and `disallow` the tensors are read where they are. `disallow` cuts off who has not moved for
    `stall` seconds, so a receiver that hangs costs its donor that long at most.
    """

    def __init__(self, key: bytes, timeout: float, stall: float, host: str) -> None:
        self._key, self._timeout, self._stall, self._host = key, timeout, stall, host
        self._changed = threading.Condition()
        self._offer: ServedState | None = None
        self._readers: dict[wire.Connection, float] = {}
        self._strangers = 0
        self._closed = False
        family = socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET
        self._server = socket.create_server(
            ("", 0), family=family, backlog=128, dualstack_ipv6=family == socket.AF_INET6
        )
        self.port = int(self._server.getsockname()[1])
        threading.Thread(target=self._accept, name="slurm-ft donor", daemon=True).start()

    def allow(self, offer: ServedState) -> None:
        with self._changed:
            self._offer = offer
            self._changed.notify_all()

    def disallow(self) -> None:
        """Serve nothing from now on. Returns when the last reader has gone or was cut off."""
        with self._changed:
            offer, self._offer = self._offer, None
            while self._readers:
                oldest = min(self._readers.values())
                if not self._changed.wait(max(oldest + self._stall - time.monotonic(), 0.01)):
                    self._cut(time.monotonic() - self._stall)
        if offer is not None:
            offer.close()

    def _cut(self, before: float) -> None:
        for connection, moved in list(self._readers.items()):
            if moved <= before:
                logger.warning("a peer that has taken nothing for %g s is cut off", self._stall)
                with contextlib.suppress(OSError):
                    connection.stream.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._closed = True
        # A blocked accept() is woken by shutdown, not by close.
        with contextlib.suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()
        with self._changed:
            offer, self._offer = self._offer, None
            self._changed.notify_all()
        if offer is not None:
            offer.close()

    def _accept(self) -> None:
        while not self._closed:
            try:
                stream, _ = self._server.accept()
            except OSError:
                if self._closed:
                    return
                time.sleep(0.05)  # out of descriptors, most likely: the next try may do
                continue
            with self._changed:
                welcome = self._strangers < STRANGERS
                self._strangers += welcome
            if welcome:
                threading.Thread(target=self._serve, args=(stream,), name="slurm-ft donor", daemon=True).start()
            else:
                stream.close()

    def _serve(self, stream: socket.socket) -> None:
        with stream:
            connection = wire.Connection(stream, time.monotonic() + wire.HANDSHAKE_SECONDS, self._stall)
            try:
                try:
                    wire.server_handshake(connection, self._key)
                    connection.deadline = time.monotonic() + self._timeout
                    asked = connection.receive_message()
                finally:
                    with self._changed:
                        self._strangers -= 1
                self._answer(connection, asked)
            except (Refused, IndexError) as error:
                logger.warning("a peer was turned away: %s", error)
            except (TransportError, TimeoutError, OSError) as error:
                logger.debug("a peer's connection ended: %s", error)

    def _answer(self, connection: wire.Connection, asked: dict[str, Any]) -> None:
        try:
            step, seconds = int(asked["step"]), float(asked["seconds"])
        except (KeyError, TypeError, ValueError):
            raise Refused(f"its request is not understood: {str(asked)[:100]}") from None
        offer = self._begin(connection, step, min(seconds, self._timeout))
        if not isinstance(offer, ServedState):
            connection.send_message({"ok": False, "why": offer})
            return
        try:
            answer = {"ok": True, "skeleton": offer.skeleton, "chunk_bytes": offer.row.chunk_bytes}
            connection.send_message(answer if asked.get("skeleton") else {"ok": True})
            self._give(connection, offer)
        finally:
            with self._changed:
                self._readers.pop(connection, None)
                self._changed.notify_all()

    def _begin(self, connection: wire.Connection, step: int, seconds: float) -> ServedState | str:
        """Wait for the state of this step; what is wrong, in words, when it does not come."""
        give_up = time.monotonic() + seconds
        with self._changed:
            while self._offer is None:
                left = give_up - time.monotonic()
                if self._closed or left <= 0:
                    return f"step {step} was not offered in time"
                self._changed.wait(left)
            if self._offer.step != step:
                return f"this peer has step {self._offer.step} and not {step}"
            self._readers[connection] = time.monotonic()
            return self._offer

    def _give(self, connection: wire.Connection, offer: ServedState) -> None:
        target: Target | None = None
        while True:
            try:
                chunk, have = wire.GET.unpack(connection.receive(wire.GET.size))
            except PeerGone:
                return  # it has what it wanted, or it is gone
            if chunk == wire.INVITE:
                target = self._accept_invitation(connection.receive_message(), offer)
                continue
            pieces = offer.row.pieces(chunk)
            mark = offer.digest(chunk, pieces)
            if have == mark:
                connection.send([wire.CHUNK.pack(wire.SAME, 0, mark)])
            elif target is not None and self._put(target, chunk):
                connection.send([wire.CHUNK.pack(wire.PUT, 0, mark)])
            else:
                target = None
                size = sum(map(len, pieces))
                connection.send([wire.CHUNK.pack(wire.SENT, size, mark), *pieces])
            self._readers[connection] = time.monotonic()

    def _accept_invitation(self, invitation: dict[str, Any], offer: ServedState) -> Target | None:
        try:
            return offer.sender(str(invitation.get("provider")), self._host).aim(invitation)
        except NativeError as error:
            logger.warning("a peer gets the state over TCP: %s", error)
            return None

    def _put(self, target: Target, chunk: int) -> bool:
        try:
            target.put(chunk, self._stall / 2)  # so that the receiver is still there for another way
        except NativeError as error:
            logger.warning("a peer's memory is out of reach, TCP carries what is left of its state: %s", error)
            return False
        return True


AHEAD = 16
"""Questions under way on one connection: on a busy host the donor has work for as long as we are not scheduled."""
TRIES = 3
"""Connections in a row that bring nothing before a donor counts as gone."""
PAUSE = 0.1


def layout(node: Any) -> Any:
    """A skeleton without its values: equal for states whose tensors lie at the same places."""
    if isinstance(node, dict):
        return {key: layout(item) for key, item in node.items() if key not in ("v", "b", "p", "spec")}
    return [layout(item) for item in node] if isinstance(node, list) else node


@dataclass
class Arrived:
    """What a broken transfer has left: the tensors, and which chunks of them were received."""

    layout: Any
    row: ChunkRow
    tensors: list[Any]
    chunks: set[int] = field(default_factory=set)


class Fetch:
    """One state from one donor. `kept` is what an earlier transfer has left behind, or None. `land` opens this rank's
    memory to the donor, if that is wanted."""

    def __init__(
        self,
        address: tuple[str, int],
        key: bytes,
        step: int,
        deadline: float,
        stall: float,
        kept: Arrived | None,
        land: Callable[[ChunkRow], Landing | None] | None = None,
    ) -> None:
        self._address, self._key, self._step = address, key, step
        self._deadline, self._stall = deadline, stall
        self._land = land
        self._landing: Landing | None = None
        self._opening = threading.Lock()
        self.kept = kept
        self.bytes_received = self.bytes_put = 0
        self.wrote = False
        self._lock = threading.Lock()
        self._missing: deque[int] = deque()
        self._claims: dict[int, bytes] = {}
        self._failure: Exception | None = None
        self._refusal: Refused | None = None

    def _connect(self, with_skeleton: bool) -> tuple[wire.Connection, dict[str, Any]]:
        left = self._deadline - time.monotonic()
        if left <= 0:
            raise TimeoutError("the transfer did not end in time")
        try:
            stream = socket.create_connection(self._address, timeout=min(left, self._stall))
        except OSError as error:
            raise PeerGone(f"the donor cannot be reached: {error}") from None
        connection = wire.Connection(
            stream, min(self._deadline, time.monotonic() + wire.HANDSHAKE_SECONDS), self._stall
        )
        try:
            try:
                wire.client_handshake(connection, self._key)
            except TimeoutError:
                if time.monotonic() >= self._deadline:
                    raise
                raise PeerGone("the donor was slow to say who it is") from None
            connection.deadline = self._deadline
            # The donor may have to come to this step first. Once it has, more connections are of use at once or never.
            left = max(self._deadline - time.monotonic(), 0.0) if with_skeleton else 0.0
            connection.send_message({"step": self._step, "seconds": left, "skeleton": with_skeleton})
            connection.stall = max(left, self._stall)
            answer = connection.receive_message()
            connection.stall = self._stall
        except BaseException:
            connection.close()
            raise
        if not answer.get("ok"):
            connection.close()
            raise Refused(str(answer.get("why", "the donor refused")))
        return connection, answer

    def run(self, own: Any, connections: int) -> Any:
        """The state. Raises TransportError, its subclasses or TimeoutError; then `kept` has what arrived."""
        connection, answer = self._first()
        with contextlib.ExitStack() as stack:
            stack.callback(connection.close)
            state, arrived = self._place(answer["skeleton"], int(answer["chunk_bytes"]), own)
            stack.callback(self._close_landing)
            count = min(connections, max(len(self._missing), 1))
            workers = [threading.Thread(target=self._work, args=(None,), daemon=True) for _ in range(count - 1)]
            for worker in workers:
                worker.start()
            self._work(connection)
            for worker in workers:
                worker.join()
        if len(arrived.chunks) < arrived.row.chunks:
            raise self._failure or self._refusal or PeerGone("the donor is gone")
        self.kept = None
        return state

    def _first(self) -> tuple[wire.Connection, dict[str, Any]]:
        for attempt in range(TRIES):
            try:
                return self._connect(with_skeleton=True)
            except PeerGone:
                if attempt == TRIES - 1:
                    raise
                time.sleep(PAUSE)
        raise AssertionError

    def _place(self, skeleton: Skeleton, chunk_bytes: int, own: Any) -> tuple[Any, Arrived]:
        if chunk_bytes < 1:
            raise TransportError("the peer's description of its state is damaged")
        state, tensors = put_together(skeleton, own)
        shape, kept = layout(skeleton), self.kept
        if kept is not None and kept.layout == shape and kept.row.chunk_bytes == chunk_bytes:
            for old, new in zip(kept.tensors, tensors, strict=True):
                if old.data_ptr() != new.data_ptr():
                    new.set_(old)  # the bytes that have arrived are there
            self._claims = {chunk: digest(kept.row.pieces(chunk)) for chunk in kept.chunks}
        self.kept = Arrived(shape, ChunkRow(tensors, chunk_bytes), tensors)
        self._missing = deque(range(self.kept.row.chunks))
        return state, self.kept

    def _work(self, connection: wire.Connection | None) -> None:
        fruitless = 0
        try:
            while self._missing and self._failure is None:
                try:
                    if connection is None:
                        connection, _ = self._connect(with_skeleton=False)
                    self._invite(connection)
                    fruitless = 0 if self._take(connection) else fruitless
                except PeerGone:
                    fruitless += 1
                    if fruitless >= TRIES:
                        raise
                    time.sleep(PAUSE)
                finally:
                    if connection is not None:
                        connection.close()
                    connection = None
        except Refused as error:  # it came too late, which need not stop the others
            self._refusal = error
        except Exception as error:
            self._failure = self._failure or error

    def _invite(self, connection: wire.Connection) -> None:
        with self._opening:
            if self._land is not None and self.kept is not None:
                self._landing, self._land = self._land(self.kept.row), None
        if self._landing is not None:
            self.wrote = True  # from here on it may be
            connection.send([wire.GET.pack(wire.INVITE, wire.NOTHING)])
            connection.send_message(self._landing.invitation())

    def _close_landing(self) -> None:
        if self._landing is not None:
            self._landing.close()

    def _take(self, connection: wire.Connection) -> int:
        """Chunks over one connection until none is missing; how many came. Raises PeerGone when it breaks."""
        assert self.kept is not None
        row, asked, came = self.kept.row, deque[int](), 0
        try:
            while self._failure is None:
                while len(asked) < AHEAD and self._missing:
                    with contextlib.suppress(IndexError):  # another thread was faster
                        asked.append(self._missing.popleft())
                        connection.send([wire.GET.pack(asked[-1], self._claims.get(asked[-1], wire.NOTHING))])
                if not asked:
                    break
                self._take_chunk(connection, row, asked[0])
                self.kept.chunks.add(asked.popleft())
                came += 1
            return came
        except PeerGone:
            if came:
                return came
            raise
        finally:
            self._missing.extendleft(reversed(asked))

    def _take_chunk(self, connection: wire.Connection, row: ChunkRow, chunk: int) -> None:
        kind, size, mark = wire.CHUNK.unpack(connection.receive(wire.CHUNK.size))
        if kind == wire.SAME and self._claims.get(chunk) == mark:
            return
        put = kind == wire.PUT and self._landing is not None
        pieces = row.pieces(chunk) if put else row.room(chunk)
        whole = sum(map(len, pieces))
        if not put and (kind != wire.SENT or size != whole):
            raise Refused(f"the donor's answer for chunk {chunk} is damaged")
        self._claims.pop(chunk, None)
        self.wrote = True
        if not put:
            connection.receive_into(pieces)
        if digest(pieces) != mark:
            raise PeerGone(f"chunk {chunk} arrived damaged")
        if not put:
            row.settle(chunk)
        with self._lock:
            self.bytes_received += whole
            self.bytes_put += whole if put else 0


# --- torchft's interface -------------------------------------------------------------------------------------------


T = TypeVar("T")
SCHEME = "slurm-ft"
CONNECTIONS = max(2, min(4, len(os.sched_getaffinity(0))))
"""Measured on 2 cores over loopback: 2 are best; a network's single stream is slower than the network."""
STALL_SECONDS = 10.0


def parse_address(metadata: str) -> tuple[str, int]:
    """Host and port of `slurm-ft://HOST:PORT`. Raises TransportError for anything else."""
    scheme, _, rest = metadata.partition("://")
    host, _, port = rest.rpartition(":")
    if scheme != SCHEME or not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise TransportError(f"the donor uses another transport: {metadata[:80]!r}")
    return host.removeprefix("[").removesuffix("]"), int(port)


class PeerTransport(CheckpointTransport[T]):  # type: ignore[misc]
    """Gives this rank's state to peers and gets theirs.

    timeout      for anything that torchft gives no time-out for: how long a donor serves one connection
    host         the name or address by which peers reach this host; this machine's name by default
    key          the run's secret; from the environment by default (`transport_key`). UsageError when there is none
    connections  at once, for one receiver; the donor's processor time is shared by them
    stall        seconds without a byte after which a connection counts as broken
    into         gives the receiver's own state, to be written in place
    way          how a state comes here: auto, tcp, fabric or fabric:PROVIDER; SLURM_FT_STATE_TRANSPORT by default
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
        way: str | None = None,
    ) -> None:
        self._way = way or os.environ.get(env.STATE_TRANSPORT) or "auto"
        if not env.STATE_TRANSPORTS.fullmatch(self._way):
            raise UsageError(f"the state transport is `{self._way}`", env.STATE_TRANSPORT_HINT)
        self._key = transport_key(os.environ) if key is None else key
        host = host or socket.gethostname()
        self._node, self._host = host, f"[{host}]" if ":" in host else host
        self._connections, self._stall, self._chunk_bytes = connections, stall, chunk_bytes
        self.into = into
        self.torn = False
        self.asked_while_torn = False
        self.bytes_received = self.bytes_put = 0
        self._kept: Arrived | None = None
        self._donor = Donor(self._key, timeout.total_seconds(), stall, host)

    def metadata(self) -> str:
        return f"{SCHEME}://{self._host}:{self._donor.port}"

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: T, timeout: timedelta) -> None:
        """Offer the state until `disallow_checkpoint`. The tensors are read where they are: change none.

        Raises TransportError when the state is half a peer's: nobody gets that.
        """
        if self.torn:
            self.asked_while_torn = True
            raise TransportError("a transfer broke: the state here is half a peer's, and is not given to others")
        skeleton, tensors = take_apart(state_dict)
        self._donor.allow(ServedState(step, skeleton, ChunkRow(tensors, self._chunk_bytes)))

    def disallow_checkpoint(self) -> None:
        """Returns when nobody reads the state any more."""
        self._donor.disallow()

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> T:
        """The donor's state of this step.

        Raises TimeoutError after `timeout`, Refused when the donor has another step or another secret,
        PeerGone when it is gone, TransportError for a state that cannot be read.
        """
        deadline = time.monotonic() + timeout.total_seconds()
        land = functools.partial(open_landing, self._way, self._node)
        fetch = Fetch(parse_address(metadata), self._key, step, deadline, self._stall, self._kept, land)
        own = self.into() if self.into is not None else None
        try:
            state: T = fetch.run(own, self._connections)
        except BaseException:
            self.torn = self.torn or (own is not None and fetch.wrote)
            raise
        finally:
            self._kept = fetch.kept
            self.bytes_received, self.bytes_put = fetch.bytes_received, fetch.bytes_put
        self.torn = False
        return state

    def shutdown(self, wait: bool = True) -> None:
        """Close the port. Connections under way end with their receivers."""
        self._donor.close()
