"""A stream between two hosts of a run, each of which proves to the other that it holds the run's key.

    who listens     HELLO, its nonce
    who connects    its nonce, proof = HMAC-SHA256(key, "receiver", both nonces)
    who listens     proof = HMAC-SHA256(key, "donor", both nonces)

Neither end parses a word of the other before its proof. The bytes after it are not encrypted, and one who can alter
packets on their way could alter these. Standard library alone: the keeper uses it too, which imports no torch.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import secrets
import socket
import stat
import struct
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from slurm_ft.errors import UsageError
from slurm_ft.storage import retry

MIN_SECRET_BYTES = 32


def derived_key(secret: Path, purpose: bytes) -> bytes:
    """32 bytes for one purpose, of the secret in this file. Raises UsageError when it cannot be read, or by others."""
    return hmac.new(retry(_read_secret, secret), purpose, hashlib.sha256).digest()


def _read_secret(path: Path) -> bytes:
    try:
        with open(path, "rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            secret = file.read(1 << 16)
    except OSError as error:
        hint = "the folder `secret` of the run, readable for its owner only, holds it"
        raise UsageError(f"the transport's secret `{path}` cannot be read: {error.strerror}", hint) from None
    if stat.S_IMODE(mode) & 0o077:
        raise UsageError(f"others can read the transport's secret `{path}`", "chmod 600 it, and make a new one")
    if len(secret) < MIN_SECRET_BYTES:
        raise UsageError(
            f"the transport's secret `{path}` has fewer than {MIN_SECRET_BYTES} bytes", "make a longer one"
        )
    return secret


def address_towards(endpoint: str) -> str:
    """Our address on the way to the controller: what other hosts of the allocation can reach us by."""
    target = urlsplit(endpoint)
    family = socket.AF_INET6 if ":" in (target.hostname or "") else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((target.hostname, target.port))
        return str(probe.getsockname()[0])


HELLO = b"slurm-ft transport 1\n"
NONCE = 32
PROOF = hashlib.sha256().digest_size
LENGTH = struct.Struct("<Q")
TIMEVAL = struct.Struct("@ll")
MESSAGE_LIMIT = 1 << 28
"""Bytes of a message. The largest is the skeleton of a state: about 100 bytes a tensor."""
MAX_BUFFERS = 512
"""Buffers in one system call; Linux allows 1024."""
HANDSHAKE_SECONDS = 5.0


class TransportError(RuntimeError):
    """A state could not be given or got."""


class PeerGone(TransportError):
    """The connection broke. Another one may do."""


class Refused(TransportError):
    """The peer does not hold the run's key, or has no such step. Another try ends in the same way."""


class Connection:
    """A stream whose every wait ends at `deadline` (time.monotonic) or after `stall` seconds without a byte.

    Raises TimeoutError at the deadline and PeerGone for a peer that is silent or gone.

    The kernel keeps the time (SO_RCVTIMEO), so a whole chunk is one system call. Python's own time-outs would
    make it hundreds, each of which waits for the interpreter's lock and, on a busy host, for a processor.
    """

    def __init__(self, stream: socket.socket, deadline: float, stall: float) -> None:
        self.stream, self.deadline, self.stall = stream, deadline, stall
        stream.settimeout(None)
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def _arm(self) -> None:
        left = self.deadline - time.monotonic()
        if left <= 0:
            raise TimeoutError("no time is left for this transfer")
        seconds, fraction = divmod(max(min(left, self.stall), 0.001), 1.0)
        limit = TIMEVAL.pack(int(seconds), int(fraction * 1e6))
        self.stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
        self.stream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)

    def _broken(self, error: OSError) -> Exception:
        if isinstance(error, BlockingIOError):  # the kernel's word for a time-out
            if time.monotonic() >= self.deadline:
                return TimeoutError("the transfer did not end in time")
            return PeerGone(f"the peer was silent for {self.stall:g} s")
        return PeerGone(f"the connection broke: {error}")

    def send(self, pieces: Sequence[Any]) -> None:
        """Send all pieces (bytes or memoryviews) in order."""
        left = [memoryview(piece).cast("B") for piece in pieces if len(piece)]
        while left:
            self._arm()
            try:
                sent = self.stream.sendmsg(left[:MAX_BUFFERS], [], socket.MSG_NOSIGNAL)
            except OSError as error:
                raise self._broken(error) from None
            left = _skip_bytes(left, sent)

    def receive_into(self, pieces: Sequence[memoryview]) -> None:
        """Fill all pieces in order, straight from the kernel."""
        left = [piece for piece in pieces if len(piece)]
        while left:
            self._arm()
            try:
                got, _, _, _ = self.stream.recvmsg_into(left[:MAX_BUFFERS], 0, socket.MSG_WAITALL)
            except OSError as error:
                raise self._broken(error) from None
            if not got:
                raise PeerGone("the peer closed the connection")
            left = _skip_bytes(left, got)

    def receive(self, count: int) -> bytes:
        buffer = bytearray(count)
        self.receive_into([memoryview(buffer)])
        return bytes(buffer)

    def send_message(self, message: dict[str, Any]) -> None:
        body = json.dumps(message).encode()
        self.send([LENGTH.pack(len(body)), body])

    def receive_message(self) -> dict[str, Any]:
        (length,) = LENGTH.unpack(self.receive(LENGTH.size))
        if length > MESSAGE_LIMIT:
            raise Refused(f"the peer announces a message of {length} bytes")
        try:
            message = json.loads(self.receive(length))
        except ValueError:
            raise Refused("the peer's message is not understood") from None
        if not isinstance(message, dict):
            raise Refused("the peer's message is not understood")
        return message

    def close(self) -> None:
        self.stream.close()


def _skip_bytes(pieces: list[memoryview], count: int) -> list[memoryview]:
    """What is left of the pieces after their first `count` bytes."""
    for place, piece in enumerate(pieces):
        if count < len(piece):
            return [piece[count:], *pieces[place + 1 :]]
        count -= len(piece)
    return []


def _proof(key: bytes, role: bytes, nonces: bytes) -> bytes:
    return hmac.new(key, HELLO + role + nonces, hashlib.sha256).digest()


def server_handshake(connection: Connection, key: bytes) -> None:
    """The half of who listens. Raises Refused for a peer without the key."""
    mine = secrets.token_bytes(NONCE)
    connection.send([HELLO, mine])
    theirs, proof = connection.receive(NONCE), connection.receive(PROOF)
    if not hmac.compare_digest(proof, _proof(key, b"receiver", mine + theirs)):
        raise Refused("a peer without the run's key asked for the weights")
    connection.send([_proof(key, b"donor", mine + theirs)])


def client_handshake(connection: Connection, key: bytes) -> None:
    """The half of who connects. Raises Refused when the donor does not hold the key, or does not accept ours."""
    if connection.receive(len(HELLO)) != HELLO:
        raise Refused("the peer is no donor of this kind")
    theirs, mine = connection.receive(NONCE), secrets.token_bytes(NONCE)
    connection.send([mine, _proof(key, b"receiver", theirs + mine)])
    try:
        proof = connection.receive(PROOF)
    except PeerGone as error:
        raise PeerGone(f"{error} in the handshake: it is ending, or it has another secret") from None
    if not hmac.compare_digest(proof, _proof(key, b"donor", theirs + mine)):
        raise Refused("the peer does not hold the run's key")
