"""The protocol between a donor, which listens, and a receiver.

    both       prove that they hold the run's key (slurm_ft/wire/peer_stream.py)
    receiver   {"step": N, "seconds": T}
    donor      {"ok": true, "skeleton": ..., "frozen": ...} or {"ok": false, "why": "error message"}
    receiver   any number of pipelined GETs: chunk number, checksum of the receiver's copy or zeros
    donor      one CHUNK per GET, in order: SAME, SENT or PUT, size, checksum; after SENT, the bytes

The request may name an "offer" (a state that is served outside the quorum), or ask only for the "shared" part of the
state. A request {"query": ...} gets one JSON response instead (catch_up/). With "watch", the donor calls
`watch_link`, as the receiver has.

To use libfabric (fabric.py), the receiver first sends a GET for the chunk INVITE and {"provider": ..., "address": ...,
"places": ...}, where `places` lists its memory regions. The donor then writes chunks remotely and responds with PUT.

Both sides parse only JSON and fixed-size headers. state/codec.py describes how a state is encoded, and frozen.py the
order of its tensors.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Mapping

import xxhash

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.train.signing import secret_file
from slurm_ft.wire.peer_stream import HANDSHAKE_SECONDS as HANDSHAKE_SECONDS
from slurm_ft.wire.peer_stream import Connection as Connection
from slurm_ft.wire.peer_stream import PeerGone as PeerGone
from slurm_ft.wire.peer_stream import PeerRefused as PeerRefused
from slurm_ft.wire.peer_stream import TransportError as TransportError
from slurm_ft.wire.peer_stream import client_handshake as client_handshake
from slurm_ft.wire.peer_stream import derived_key
from slurm_ft.wire.peer_stream import server_handshake as server_handshake

PURPOSE = b"slurm-ft checkpoint transport, version 1"


def transport_key(environ: Mapping[str, str] = os.environ) -> bytes:
    """Returns the 32-byte key for state transfers. Raises UsageError if there is no secret.

    The key is derived from the file in SLURM_FT_TRANSPORT_KEY, or else from the run folder's private `secret/`
    directory.
    """
    if secret := secret_file(environ):
        return derived_key(secret, PURPOSE)
    raise UsageError(
        "the checkpoint transport has no secret: this rank was not started by slurm-ft",
        f"set {env.TRANSPORT_KEY} to a file of mode 0600 with 32 random bytes, the same for all replicas",
    )


GET = struct.Struct("<Q16s")
CHUNK = struct.Struct("<BQ16s")
SAME = 0
SENT = 1
PUT = 2
INVITE = (1 << 64) - 1
NO_CHECKSUM = bytes(16)
LINK_SECONDS = 3


def watch_link(stream: socket.socket) -> None:
    """Makes a connection fail once the peer's kernel has been silent for LINK_SECONDS.

    This tells a dead card from a busy peer, long before the transfer counts as stalled. It also ends the connection
    of a receiver that does not read for so long, which then reconnects.
    """
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * LINK_SECONDS)


def digest(buffers: list[memoryview]) -> bytes:
    """Returns the 128-bit xxh3 checksum of a chunk. It is fast and not cryptographic."""
    checksum = xxhash.xxh3_128()
    for buffer in buffers:
        checksum.update(buffer)
    return checksum.digest()
