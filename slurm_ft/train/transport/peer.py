"""Implements torchft's CheckpointTransport interface with a `Donor` for sending and a `Fetch` for receiving."""

from __future__ import annotations

import functools
import os
import socket
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any, TypeVar

from torchft.checkpointing.transport import CheckpointTransport

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.train.address import url_host
from slurm_ft.train.transport.chunks import CHUNK_BYTES, ChunkedTensors
from slurm_ft.train.transport.donor import Donor, ServedState
from slurm_ft.train.transport.fabric import expose_memory
from slurm_ft.train.transport.receiver import Fetch, PartialState
from slurm_ft.train.transport.skeleton import flatten
from slurm_ft.train.transport.wire import TransportError, transport_key

T = TypeVar("T")
SCHEME = "slurm-ft"
CONNECTIONS = max(2, min(4, len(os.sched_getaffinity(0))))
"""Two connections were fastest over loopback on 2 cores. A real network needs several streams to reach its
bandwidth."""
STALL_SECONDS = 10.0


def parse_address(metadata: str) -> tuple[str, int]:
    """Returns the host and port of `slurm-ft://HOST:PORT`. Raises TransportError for anything else."""
    scheme, _, rest = metadata.partition("://")
    host, _, port = rest.rpartition(":")
    if scheme != SCHEME or not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise TransportError(f"the donor uses another transport: {metadata[:80]!r}")
    return host.removeprefix("[").removesuffix("]"), int(port)


class PeerTransport(CheckpointTransport[T]):  # type: ignore[misc]
    """Sends this rank's state to healing peers, and receives theirs. Pass it as a Manager's `checkpoint_transport`.

    Args:
        timeout: How long the donor serves one connection.
        host: The name or address at which peers reach this node. Defaults to the hostname.
        key: The shared secret. Defaults to a key derived from the run's secret.
        connections: The number of parallel connections for receiving.
        stall: Seconds without data after which a connection counts as broken.
        into: A function that returns this rank's state. Tensors with matching path, shape and dtype are received in
            place.
        chunk_bytes: The size of the chunks that this rank sends.
        way: The former name of `backend`.
        backend: How this rank receives tensors: `auto`, `tcp`, `fabric` or `fabric:PROVIDER`. Defaults to
            SLURM_FT_STATE_TRANSPORT.

    Attributes:
        torn: Whether a failed in-place transfer has partly overwritten this rank's state. `slurm_ft.train.ft.Manager`
            does not commit until a transfer succeeds.
        asked_while_torn: Whether a peer has requested this rank's state while it was torn.
        bytes_received: The tensor bytes received in the last transfer.
        bytes_put: The part of `bytes_received` that arrived over libfabric.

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
        way: str | None = None,
        *,
        backend: str | None = None,
    ) -> None:
        self._backend = backend or way or os.environ.get(env.STATE_TRANSPORT) or "auto"
        if not env.STATE_TRANSPORTS.fullmatch(self._backend):
            raise UsageError(f"unknown state transport `{self._backend}`", env.STATE_TRANSPORT_HINT)
        self._key = transport_key(os.environ) if key is None else key
        host = host or socket.gethostname()
        self._node, self._host = host, url_host(host)
        self._connections, self._stall, self._chunk_bytes = connections, stall, chunk_bytes
        self.into = into
        self.torn = False
        self.asked_while_torn = False
        self.bytes_received = self.bytes_put = 0
        self._partial: PartialState | None = None
        self._donor = Donor(self._key, timeout.total_seconds(), stall, host)

    def metadata(self) -> str:
        """Returns the address that receivers pass to `recv_checkpoint`."""
        return f"{SCHEME}://{self._host}:{self._donor.port}"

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
        skeleton, tensors = flatten(state_dict)
        self._donor.allow(ServedState(step, skeleton, ChunkedTensors(tensors, self._chunk_bytes)))

    def disallow_checkpoint(self) -> None:
        """Stops serving the state, and waits until no peer is reading it."""
        self._donor.disallow()

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> T:
        """Fetches a state from a donor.

        Args:
            src_rank: Unused.
            metadata: The donor's `metadata()`.
            step: The sync step to fetch.
            timeout: The time limit for the whole transfer.

        Returns:
            The donor's state.

        Raises:
            TimeoutError: The transfer took longer than `timeout`.
            TransportError: The donor is unreachable, has another step or secret, or sent a state that cannot be
                decoded.
        """
        deadline = time.monotonic() + timeout.total_seconds()
        expose = functools.partial(expose_memory, self._backend, self._node)
        fetch = Fetch(parse_address(metadata), self._key, step, deadline, self._stall, self._partial, expose)
        own = self.into() if self.into is not None else None
        try:
            state: T = fetch.run(own, self._connections)
        except BaseException:
            self.torn = self.torn or (own is not None and fetch.wrote)
            raise
        finally:
            self._partial = fetch.partial
            self.bytes_received, self.bytes_put = fetch.bytes_received, fetch.bytes_put
        self.torn = False
        return state

    def shutdown(self, wait: bool = True) -> None:
        """Closes the listening port. Open connections end when their receivers disconnect. `wait` is ignored."""
        self._donor.close()
