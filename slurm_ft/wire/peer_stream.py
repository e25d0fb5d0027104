"""A TCP stream between two nodes of a run, mutually authenticated with the run's key.

    server    HELLO, server nonce
    client    client nonce, HMAC-SHA256(key, HELLO + "receiver" + both nonces)
    server    HMAC-SHA256(key, HELLO + "donor" + both nonces)

Neither side parses a message before it has verified the peer. Data after the handshake is neither encrypted nor signed,
so an attacker on the network path could alter it. The keeper uses this module, so it must not import torch.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import socket
import stat
import struct
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from slurm_ft.errors import UsageError
from slurm_ft.util import secrets
from slurm_ft.util.storage import retry

MIN_SECRET_BYTES = 32


def derived_key(secret: Path, purpose: bytes) -> bytes:
    """Derives a 32-byte key for `purpose`. Raises UsageError if the secret file is unreadable or not private."""
    return hmac.new(retry(_read_secret, secret), purpose, hashlib.sha256).digest()


def _read_secret(path: Path) -> bytes:
    try:
        with open(path, "rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            secret = file.read(1 << 16)
    except OSError as error:
        hint = "it is in the run folder's `secret` directory, which only the run's owner can read"
        raise UsageError(f"the transport's secret `{path}` cannot be read: {error.strerror}", hint) from None
    if stat.S_IMODE(mode) & 0o077:
        raise UsageError(f"others can read the transport's secret `{path}`", "create a new secret with mode 600")
    if len(secret) < MIN_SECRET_BYTES:
        raise UsageError(
            f"the transport's secret `{path}` has fewer than {MIN_SECRET_BYTES} bytes", "create a longer secret"
        )
    return secret


def address_towards(endpoint: str) -> str:
    """Returns the local IP address that routes to `endpoint`, so that the job's other nodes can reach it too."""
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
"""The maximum size of a JSON message in bytes. The largest describes a state dict, at about 100 bytes per tensor."""
MAX_BUFFERS = 512
"""The maximum number of buffers per sendmsg or recvmsg call. Linux allows 1024."""
HANDSHAKE_SECONDS = 5.0


class TransportError(RuntimeError):
    """A state transfer between nodes failed."""


class PeerGone(TransportError):
    """The connection closed or stalled. A retry may succeed.

    If the kernel has reported it as broken, `waited` is for how many seconds that call had blocked without data.
    """

    def __init__(self, *args: object, waited: float = 0.0) -> None:
        super().__init__(*args)
        self.waited = waited


class PeerRefused(TransportError):
    """The peer lacks the run's key or the requested state. A retry would fail in the same way."""


class Connection:
    """A socket with an overall `deadline` (time.monotonic) and an inactivity timeout of `stall` seconds.

    Raises TimeoutError at the deadline, and PeerGone if the peer stalls or disconnects.

    The kernel enforces the timeouts (SO_RCVTIMEO), so a whole chunk takes one system call. Python's socket timeouts
    would need hundreds, each waiting for the GIL and, on a busy node, for a CPU.
    """

    def __init__(self, stream: socket.socket, deadline: float, stall: float) -> None:
        self.stream = stream
        self.deadline = deadline
        self.stall = stall
        self.active_at = time.monotonic()
        """When data last moved in either direction."""
        self._called_at = self.active_at
        stream.settimeout(None)
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def _set_timeouts(self) -> None:
        self._called_at = time.monotonic()
        remaining = self.deadline - self._called_at
        if remaining <= 0:
            raise TimeoutError("no time is left for this transfer")
        seconds, fraction = divmod(max(min(remaining, self.stall), 0.001), 1.0)
        limit = TIMEVAL.pack(int(seconds), int(fraction * 1e6))
        self.stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
        self.stream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)

    def _translate_error(self, error: OSError) -> Exception:
        if isinstance(error, BlockingIOError):  # an expired SO_RCVTIMEO or SO_SNDTIMEO gives EAGAIN
            if time.monotonic() >= self.deadline:
                return TimeoutError("the transfer timed out")
            return PeerGone(f"the peer was silent for {self.stall:g} s")
        return PeerGone(f"the connection broke: {error}", waited=time.monotonic() - self._called_at)

    def send(self, buffers: Sequence[Any]) -> None:
        """Sends all buffers (bytes or memoryviews) in order."""
        remaining = [memoryview(buffer).cast("B") for buffer in buffers if len(buffer)]
        while remaining:
            self._set_timeouts()
            try:
                sent = self.stream.sendmsg(remaining[:MAX_BUFFERS], [], socket.MSG_NOSIGNAL)
            except OSError as error:
                raise self._translate_error(error) from None
            remaining = _skip_bytes(remaining, sent)
            self.active_at = time.monotonic()

    def receive_into(self, buffers: Sequence[memoryview]) -> None:
        """Fills all buffers in order, without an intermediate copy."""
        remaining = [buffer for buffer in buffers if len(buffer)]
        while remaining:
            self._set_timeouts()
            try:
                received, _, _, _ = self.stream.recvmsg_into(remaining[:MAX_BUFFERS], 0, socket.MSG_WAITALL)
            except OSError as error:
                raise self._translate_error(error) from None
            if not received:
                raise PeerGone("the peer closed the connection")
            remaining = _skip_bytes(remaining, received)
            self.active_at = time.monotonic()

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
            raise PeerRefused(f"the peer announces a message of {length} bytes")
        try:
            message = json.loads(self.receive(length))
        except ValueError:
            raise PeerRefused("the peer's message is malformed") from None
        if not isinstance(message, dict):
            raise PeerRefused("the peer's message is malformed")
        return message

    def close(self) -> None:
        self.stream.close()


def _skip_bytes(buffers: list[memoryview], count: int) -> list[memoryview]:
    """Returns `buffers` without their first `count` bytes."""
    for index, buffer in enumerate(buffers):
        if count < len(buffer):
            return [buffer[count:], *buffers[index + 1 :]]
        count -= len(buffer)
    return []


def _proof(key: bytes, role: bytes, nonces: bytes) -> bytes:
    return hmac.new(key, HELLO + role + nonces, hashlib.sha256).digest()


def server_handshake(connection: Connection, key: bytes) -> None:
    """Authenticates an accepted connection. Raises PeerRefused if the peer lacks the key."""
    nonce = secrets.token_bytes(NONCE)
    connection.send([HELLO, nonce])
    peer_nonce = connection.receive(NONCE)
    proof = connection.receive(PROOF)
    if not hmac.compare_digest(proof, _proof(key, b"receiver", nonce + peer_nonce)):
        raise PeerRefused("a peer without the run's key asked for the weights")
    connection.send([_proof(key, b"donor", nonce + peer_nonce)])


def client_handshake(connection: Connection, key: bytes) -> None:
    """Authenticates an outgoing connection. Raises PeerRefused for a wrong server, or PeerGone if it disconnects."""
    if connection.receive(len(HELLO)) != HELLO:
        raise PeerRefused("the peer does not use the slurm-ft transport protocol")
    peer_nonce = connection.receive(NONCE)
    nonce = secrets.token_bytes(NONCE)
    connection.send([nonce, _proof(key, b"receiver", peer_nonce + nonce)])
    try:
        proof = connection.receive(PROOF)
    except PeerGone as error:
        raise PeerGone(f"{error} in the handshake: the peer is exiting or has a different secret") from None
    if not hmac.compare_digest(proof, _proof(key, b"donor", peer_nonce + nonce)):
        raise PeerRefused("the peer does not hold the run's key")
