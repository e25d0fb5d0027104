"""Fetches a state from one or more donors over several connections.

Each connection has a thread that takes missing chunks from a shared queue and pipelines its requests. A chunk counts
once its checksum matches. If a connection breaks, the thread returns its chunks to the queue and reconnects, over
another card if its own has failed (routes.py).
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any

from slurm_ft.train.replicas.healing.transport import wire
from slurm_ft.train.replicas.healing.transport.cards import PeerAddresses
from slurm_ft.train.replicas.healing.transport.fabric import ExposedMemory
from slurm_ft.train.replicas.healing.transport.frozen import frozen_first
from slurm_ft.train.replicas.healing.transport.routes import Lane, Route
from slurm_ft.train.replicas.healing.transport.wire import PeerGone, PeerRefused, TransportError, digest
from slurm_ft.train.state.chunks import ChunkedTensors
from slurm_ft.train.state.codec import Skeleton, unflatten

logger = logging.getLogger(__name__)

PIPELINE_DEPTH = 16
"""Outstanding requests per connection. They keep the donor busy while the receiving thread waits for a CPU."""

Expose = Callable[[ChunkedTensors], ExposedMemory | None]
"""Opens the target tensors to libfabric writes, or returns None if TCP is to be used."""

MAX_TRIES = 3
"""Consecutive connections without a received chunk after which the donor counts as lost."""
RETRY_DELAY = 0.1


def _layout(tensors: list[Any], frozen: list[int]) -> tuple[Any, ...]:
    """Returns a value that is equal for states whose chunks correspond.

    `frozen` decides the order. Without it, weights of one shape could take each other's memory.
    """
    return frozen, [(tensor.dtype, tensor.shape, tensor.device) for tensor in tensors]


@dataclass
class PartialState:
    """The target tensors of a transfer, and the chunks that have arrived so far."""

    layout: Any
    data: ChunkedTensors
    tensors: list[Any]
    chunks: set[int] = field(default_factory=set)
    unverified: set[int] = field(default_factory=set)
    """Chunks from earlier transfers or of frozen weights. They are kept if their checksums match the donor's."""

    def has_same_chunks(self, other_layout: Any, chunk_bytes: int) -> bool:
        return bool(self.layout == other_layout and self.data.chunk_bytes == chunk_bytes)

    def share_memory_with(self, tensors: list[Any]) -> None:
        """Makes corresponding `tensors` use the storage with the received chunks."""
        for old, new in zip(self.tensors, tensors, strict=True):
            if old.data_ptr() != new.data_ptr():
                new.set_(old)


class IncomingState:
    """The state that one transfer receives. After `allocate`, the thread of each connection may call its methods.

    A chunk is in `missing`, requested by exactly one thread, or in `partial.chunks`. So no two threads write the same
    memory.

    Attributes:
        partial: The chunks that have arrived. Until `allocate`, those of an earlier transfer, if any.
        missing: The chunks that no thread has requested.
        wrote: Whether the target tensors may have changed. It is set before the first byte arrives.
        bytes_received: The tensor bytes that have arrived.
        bytes_put: The part of those that has come over libfabric.
    """

    def __init__(self, partial: PartialState | None, expose: Expose | None) -> None:
        self.partial = partial
        self.missing: deque[int] = deque()
        self.wrote = False
        self._checksums: dict[int, bytes] = {}  # of the unverified chunks

        self._lock = threading.Lock()  # guards the byte counts
        self.bytes_received = 0
        self.bytes_put = 0

        self._opening = threading.Lock()  # guards the one call of `_expose`
        self._expose = expose
        self._exposed: ExposedMemory | None = None

    def allocate(
        self, skeleton: Skeleton, frozen: list[int], chunk_bytes: int, own: Any, trusted: bool
    ) -> tuple[Any, PartialState]:
        """Builds the state to receive into, reuses what an earlier transfer has received, and queues all chunks."""
        if chunk_bytes < 1:
            raise TransportError(f"the donor sent an invalid chunk size: {chunk_bytes}")
        state, numbered = unflatten(skeleton, own, trusted)
        shape = _layout(numbered, frozen)
        tensors, frozen_chunks = frozen_first(numbered, frozen, chunk_bytes)
        earlier = self.partial
        unverified = set(range(frozen_chunks))
        if earlier is not None and earlier.has_same_chunks(shape, chunk_bytes):
            earlier.share_memory_with(tensors)
            unverified |= earlier.chunks | earlier.unverified
        self.partial = PartialState(shape, ChunkedTensors(tensors, chunk_bytes), tensors, unverified=unverified)
        self.missing = deque(range(self.partial.data.chunks))
        return state, self.partial

    def offer_fabric(self, connection: wire.Connection) -> None:
        """Invites the donor to write over libfabric, if that is in use. The first call exposes the tensors."""
        with self._opening:
            if self._expose is not None and self.partial is not None:
                self._exposed = self._expose(self.partial.data)
                self._expose = None
        if self._exposed is not None:
            self.wrote = True  # the donor may write at any time from now on
            connection.send([wire.GET.pack(wire.INVITE, wire.NO_CHECKSUM)])
            connection.send_message(self._exposed.invitation(PIPELINE_DEPTH))

    def close_exposed(self) -> None:
        if self._exposed is not None:
            self._exposed.close()
            over_tcp = self.bytes_received - self.bytes_put
            if over_tcp:
                logger.warning("a donor sent %d bytes over TCP instead of libfabric; its log says why", over_tcp)

    def request_chunk(self, connection: wire.Connection, partial: PartialState, chunk: int) -> None:
        """Asks the donor for a chunk. With the checksum of this rank's copy, the donor sends it only if it differs."""
        if chunk in partial.unverified:
            self._checksums[chunk] = digest(partial.data.buffers(chunk))
        connection.send([wire.GET.pack(chunk, self._checksums.get(chunk, wire.NO_CHECKSUM))])

    def take_chunk(self, connection: wire.Connection, data: ChunkedTensors, chunk: int) -> None:
        """Reads the donor's response for one chunk. When this returns, the target tensors have that chunk."""
        kind, size, checksum = wire.CHUNK.unpack(connection.receive(wire.CHUNK.size))
        if kind == wire.SAME and self._checksums.get(chunk) == checksum:
            return
        if kind == wire.PUT and self._exposed is not None:
            self._exposed.collect(chunk)
            self._take_put_chunk(data, chunk, checksum)
            return
        buffers = data.receive_buffers(chunk)
        if kind != wire.SENT or size != sum(map(len, buffers)):
            raise PeerRefused(f"the donor's response for chunk {chunk} is malformed")
        self._note_overwrite(chunk)
        connection.receive_into(buffers)
        _verify(chunk, buffers, checksum)
        data.flush(chunk)
        with self._lock:
            self.bytes_received += size

    def _take_put_chunk(self, data: ChunkedTensors, chunk: int, checksum: bytes) -> None:
        """Verifies and counts a chunk that the donor has written over libfabric."""
        buffers = data.buffers(chunk)
        size = sum(map(len, buffers))
        self._note_overwrite(chunk)
        _verify(chunk, buffers, checksum)
        with self._lock:
            self.bytes_received += size
            self.bytes_put += size

    def _note_overwrite(self, chunk: int) -> None:
        self._checksums.pop(chunk, None)
        self.wrote = True


def _verify(chunk: int, buffers: list[memoryview], checksum: bytes) -> None:
    if digest(buffers) != checksum:
        raise PeerGone(f"chunk {chunk} has a wrong checksum")


def _prepare_retry(lane: Lane, error: PeerGone, failures: int) -> None:
    """Chooses the route of a lane's next try.

    The last try takes the default route, because all cards may share a fault that a probe does not show, such as a
    wrong MTU.
    """
    lane.note_failure(error)
    if failures == MAX_TRIES - 1:
        lane.prefer_default()
    time.sleep(RETRY_DELAY)


class Fetch:
    """Receives one state, striped over `lanes`. The first one's donor describes the state; other donors are optional.

    `request` selects the state (see wire.py). The donor must have it by `deadline`; after that, only `stall` seconds
    without data end the transfer.

    `partial` is what an earlier transfer has received. `expose` optionally opens the target tensors to
    libfabric writes. `is_aborted` ends the wait for the donor early.
    """

    def __init__(
        self,
        lanes: Sequence[Lane],
        request: Mapping[str, Any],
        deadline: float,
        stall: float,
        partial: PartialState | None,
        expose: Expose | None = None,
        is_aborted: Callable[[], bool] = lambda: False,
    ) -> None:
        self._lanes = lanes
        self._request = request
        self._deadline = deadline
        self._stall = stall
        self._is_aborted = is_aborted
        self.incoming = IncomingState(partial, expose)
        self.sources: set[tuple[PeerAddresses, Route]] = set()
        """The donors that have delivered chunks, each with the routes that they took."""
        self.started = False

        # How the lanes have ended
        self._ending = False  # the first donor is done, so an optional one is no longer waited for
        self._failure: Exception | None = None
        self._refusal: PeerRefused | None = None

    def _connect(self, lane: Lane, first: bool) -> tuple[wire.Connection, dict[str, Any]]:
        """Requests the state, and returns the connection and the donor's response.

        Only the `first` connection gets the skeleton, and waits for the donor to reach the step.
        """
        request = {**self._request, "seconds": 0.0, "skeleton": first}
        if first:
            request["seconds"] = max(self._deadline - time.monotonic(), 0.0)
            connection, response = lane.request(request, self._deadline, self._stall, self._awaits_step)
        else:
            connection, response = lane.request(request, inf, self._stall)
        if not response.get("ok"):
            connection.close()
            raise PeerRefused(str(response.get("why", "the donor refused")))
        return connection, response

    def _awaits_step(self) -> bool:
        """Returns whether the donor still has time to reach the step. Raises PeerRefused if the quorum has failed."""
        if self._is_aborted():  # the donor will not serve this quorum, and may be waiting for this rank in the next
            raise PeerRefused("the sync step has failed before the donor sent its state")
        return time.monotonic() < self._deadline

    def run(self, own: Any, trusted: bool = False) -> Any:
        """Returns the state. Afterward `incoming.partial` holds the chunks that have arrived, even after an error."""
        connection, response = self._connect_first()
        self.started = True
        with contextlib.ExitStack() as stack:
            stack.callback(connection.close)
            chunk_bytes = int(response["chunk_bytes"])
            state, arrived = self.incoming.allocate(response["skeleton"], response["frozen"], chunk_bytes, own, trusted)
            stack.callback(self.incoming.close_exposed)
            self._run_lanes(connection)
        if len(arrived.chunks) >= arrived.data.chunks:
            return state
        if self._failure is not None:
            raise self._failure
        if self._refusal is not None:
            raise self._refusal
        raise PeerGone("lost the connection to the donor")

    def _run_lanes(self, first_connection: wire.Connection) -> None:
        """Runs the first lane in this thread, and each other lane in a new one, until all have ended."""
        useful_lanes = max(len(self.incoming.missing), 1)
        self._lanes = self._lanes[:useful_lanes]
        main, *others = self._lanes
        workers = [threading.Thread(target=self._run_lane, args=(lane,), daemon=True) for lane in others]
        for worker in workers:
            worker.start()
        self._run_lane(main, first_connection)
        self._ending = True
        for worker in workers:
            worker.join()
        self._run_lane(main)  # chunks that a lost donor has left

    def _connect_first(self) -> tuple[wire.Connection, dict[str, Any]]:
        lane = self._lanes[0]
        for failures in range(1, MAX_TRIES):
            try:
                return self._connect(lane, first=True)
            except PeerGone as error:
                if lane.route.card:  # a bad card must not use up the time of the other routes
                    self._deadline = max(self._deadline, time.monotonic() + wire.HANDSHAKE_SECONDS)
                _prepare_retry(lane, error, failures)
        return self._connect(lane, first=True)

    def _run_lane(self, lane: Lane, connection: wire.Connection | None = None) -> None:
        """Receives chunks over one lane, and records the error that ends it, if any."""
        optional = lane.peer != self._lanes[0].peer
        try:
            self._receive_with_retries(lane, connection, optional)
        except PeerRefused as error:  # the donor accepts no new connections, but the open ones may finish
            self._refusal = error
        except Exception as error:
            if not optional and self._failure is None:
                self._failure = error

    def _receive_with_retries(self, lane: Lane, connection: wire.Connection | None, optional: bool) -> None:
        """Reconnects until no chunk is missing. An `optional` donor is tried for as long as the first one sends."""
        failures = 0
        while self.incoming.missing and self._failure is None:
            try:
                if connection is None:
                    connection, _ = self._connect(lane, first=False)
                self.incoming.offer_fabric(connection)
                if self._receive_chunks(connection):
                    failures = 0
                    self.sources.add((lane.peer, lane.route))
            except PeerRefused:
                if self._ending or not optional:
                    raise
                time.sleep(RETRY_DELAY)  # an optional donor may make its offer later
            except PeerGone as error:
                failures += 1
                gives_up = self._ending if optional else failures >= MAX_TRIES
                if gives_up:
                    raise
                _prepare_retry(lane, error, failures)
            finally:
                if connection is not None:
                    connection.close()
                connection = None

    def _receive_chunks(self, connection: wire.Connection) -> int:
        """Receives missing chunks over one connection, and returns their number.

        Raises PeerGone if the connection breaks before the first chunk.
        """
        partial = self.incoming.partial
        assert partial is not None
        missing = self.incoming.missing
        requested = deque[int]()
        received = 0
        try:
            while self._failure is None:
                while len(requested) < self._depth(received) and missing:
                    with contextlib.suppress(IndexError):  # another thread was faster
                        chunk = missing.popleft()
                        requested.append(chunk)
                        self.incoming.request_chunk(connection, partial, chunk)
                if not requested:
                    break
                self.incoming.take_chunk(connection, partial.data, requested[0])
                partial.chunks.add(requested.popleft())
                received += 1
            return received
        except PeerGone:
            if received:
                return received
            raise
        finally:
            missing.extendleft(reversed(requested))

    def _depth(self, received: int) -> int:
        """Returns how many chunks a connection may have requested.

        A slow connection must not hold the last chunks while the others are idle. So the number grows with what it has
        `received`, and shrinks toward the end.
        """
        fair_share = len(self.incoming.missing) // (2 * len(self._lanes))
        return max(1, min(PIPELINE_DEPTH, received + 1, fair_share))
