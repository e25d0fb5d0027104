"""The control channel between the controller and its agents: JSON messages (protocol.py) over ZeroMQ with CURVE.

The controller listens and the agents connect. A run has two key pairs in `secret/` (mode 0700): the controller's, and
one that all agents share. A connection without the agents' key is refused before any message is read.

Each command carries the controller's lease epoch (lease.py). An agent obeys only the highest epoch that it knows, and
informs older controllers that they are deposed.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import AsyncIterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar, cast

import zmq
import zmq.asyncio
import zmq.auth
from zmq.auth.thread import ThreadAuthenticator
from zmq.utils.monitor import recv_monitor_message

from slurm_ft.errors import LaunchError, RunFolderError
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.storage import retry
from slurm_ft.util.truncation import fit_json
from slurm_ft.wire.protocol import VERSION, AgentMessage, Command, Disconnected

HEARTBEAT = 1.0
"""Seconds between an agent's heartbeats."""
TCP_TIMEOUT_MS = 3000
"""A connection is closed when TCP data stays unacknowledged for this long. ZeroMQ's own heartbeats are not used: with a
thousand agents, they take a fifth of the controller's CPU time."""
MAX_RECONNECT_INTERVAL_MS = 2000
"""An agent without a connection tries again at least this often."""

Incoming = TypeVar("Incoming", bound=Mapping[str, object])
Outgoing = TypeVar("Outgoing", bound=Mapping[str, object])


def make_keys(paths: RunPaths) -> None:
    """Creates the run's two key pairs, unless they exist."""
    for name in ("controller", "agent"):
        if not retry(lookup.exists, paths.secret / f"{name}.key_secret"):
            previous = os.umask(0o077)
            try:
                zmq.auth.create_certificates(paths.secret, name)
            finally:
                os.umask(previous)


def _load_key_pair(directory: Path, name: str) -> tuple[bytes, bytes]:
    """Returns (public, secret). Raises RunFolderError if the file is missing or unreadable."""
    try:
        public, secret = retry(zmq.auth.load_certificate, retry(_existing, directory / f"{name}.key_secret"))
    except (OSError, ValueError) as error:
        raise RunFolderError(f"the run's keys cannot be read: {error}", "only the run's owner can connect") from None
    assert secret is not None
    return public, secret


def _existing(path: Path) -> Path:
    path.stat()  # raises the real error; ZeroMQ reports every error as a missing file
    return path


def _encode(message: Mapping[str, object]) -> bytes:
    return json.dumps({"v": VERSION, **message}).encode()


def _decode(data: bytes) -> Any:
    """Returns the message, or None if it is malformed or of another protocol version."""
    try:
        message = json.loads(data.decode())  # json.loads would guess the encoding of bytes
    except ValueError:
        return None
    return message if isinstance(message, dict) and message.get("v") == VERSION and "type" in message else None


def _endpoint(paths: RunPaths) -> str:
    """Returns the controller's endpoint, or '' if no controller has started yet."""
    try:
        return linked_files.read(paths.endpoint)
    except FileNotFoundError:
        return ""


class _AgentCredentials:
    """A ZAP credentials provider that accepts only the agents' key."""

    def __init__(self, public: bytes) -> None:
        self._public = public

    def callback(self, domain: str, key: bytes) -> bool:
        return key == self._public


class Keys(NamedTuple):
    """The CURVE key pairs of a run, each as (public, secret)."""

    controller: tuple[bytes, bytes]
    agent: tuple[bytes, bytes]

    @staticmethod
    def load(paths: RunPaths) -> Keys:
        """Raises RunFolderError if the keys cannot be read."""
        return Keys(_load_key_pair(paths.secret, "controller"), _load_key_pair(paths.secret, "agent"))

    def secure_server(self, socket: zmq.Socket[Any], authenticator: zmq.auth.Authenticator) -> None:
        """Makes an unbound socket accept only the agents' key. Starts `authenticator`, which the caller must stop."""
        authenticator.start()
        authenticator.configure_curve_callback(credentials_provider=_AgentCredentials(self.agent[0]))
        socket.curve_server = True
        socket.curve_publickey, socket.curve_secretkey = self.controller

    def connect(self, socket: zmq.Socket[Any], endpoint: str) -> None:
        """Connects a socket to the server with the agents' key."""
        socket.curve_publickey, socket.curve_secretkey = self.agent
        socket.curve_serverkey = self.controller[0]
        if "[" in endpoint:
            socket.setsockopt(zmq.IPV6, 1)
        socket.connect(endpoint)


def bind(socket: zmq.Socket[Any], host: str, owner: str, preferred: str = "") -> str:
    """Binds to the endpoint `preferred` if it is on `host` and free, else to a random port. Returns the endpoint.

    Raises a LaunchError that names `owner` if no port can be bound.
    """
    if ":" in host:
        socket.setsockopt(zmq.IPV6, 1)
    address = f"tcp://[{host}]" if ":" in host else f"tcp://{host}"
    if preferred.startswith(f"{address}:"):
        with contextlib.suppress(zmq.ZMQError):  # clients find a new port in the endpoint file
            socket.bind(preferred)
            return preferred
    try:
        port = socket.bind_to_random_port(address)
    except zmq.ZMQError as error:
        raise LaunchError(
            f"{owner} cannot listen on {host}: {error}", "set SLURM_FT_ADDRESS to an address of this node"
        ) from None
    return f"{address}:{port}"


READABLE = int(zmq.POLLIN)


def _is_readable(socket: zmq.Socket[Any]) -> bool:
    """Returns whether a message is waiting, three times faster than `poll`."""
    return bool(int(socket.get(zmq.EVENTS)) & READABLE)


KEEPALIVE = {
    zmq.TCP_KEEPALIVE: 1, zmq.TCP_KEEPALIVE_IDLE: 1, zmq.TCP_KEEPALIVE_INTVL: 1, zmq.TCP_KEEPALIVE_CNT: 2,
    zmq.TCP_MAXRT: TCP_TIMEOUT_MS,
}  # fmt: skip
RECEIVE_BATCH = 100
"""Messages to receive before yielding to the event loop."""
MAX_MESSAGE_BYTES = 16 << 20
"""The size limit. ZeroMQ closes the connection of a peer that exceeds it."""
ENVELOPE_BYTES = 1024
"""Room for the encryption's overhead."""


class Server(Generic[Incoming, Outgoing]):
    """The controller's end of the channel. Each peer is addressed by the `identity` of its `ChannelClient`."""

    def __init__(self, paths: RunPaths, host: str, epoch: int = 0) -> None:
        """Listens on `host`, reusing the previous controller's port if it is free.

        `epoch` is added to every outgoing message. Raises LaunchError if no port can be bound.
        """
        self._stamp = {"epoch": epoch} if epoch else {}
        keys = Keys.load(paths)
        self._context = zmq.Context()
        self._readable = asyncio.Event()
        self._last: Outgoing | None = None
        self._encoded = b""
        self._authenticator = ThreadAuthenticator(self._context)  # a thread, so that handshakes never block the loop
        self._socket = self._context.socket(zmq.ROUTER)
        self._socket.setsockopt(zmq.LINGER, 500)
        # ZeroMQ reads a whole handshake frame before it rejects an unauthenticated peer, so limit the size.
        self._socket.setsockopt(zmq.MAXMSGSIZE, MAX_MESSAGE_BYTES)
        self._socket.setsockopt(zmq.ROUTER_HANDOVER, 1)
        self._socket.setsockopt(zmq.SNDHWM, 0)
        # TCP keepalive detects a dead node without involving its agent.
        for option, value in KEEPALIVE.items():
            self._socket.setsockopt(option, value)
        keys.secure_server(self._socket, self._authenticator)
        self._disconnects = self._socket.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        self._names: dict[int, bytes] = {}  # peer by file descriptor
        last = retry(_endpoint, paths)
        try:
            self.endpoint = bind(self._socket, host, "the controller", last)
        except LaunchError:
            self.close()
            raise
        if last != self.endpoint:
            retry(linked_files.write, paths.endpoint, self.endpoint)

    def send(self, peer: bytes, message: Outgoing) -> None:
        """Sends a message. One for a disconnected peer is dropped silently, because heartbeats detect that loss."""
        if message is not self._last:  # encode a broadcast only once
            self._last = message
            self._encoded = _encode({**self._stamp, **message})
        self._socket.send_multipart([peer, self._encoded], zmq.NOBLOCK)
        self._readable.set()  # sending can consume the socket's edge-triggered read event

    async def messages(self) -> AsyncIterator[tuple[bytes, Incoming | Disconnected]]:
        """Yields (peer, message) pairs, including `Disconnected` when a peer's connection closes."""
        loop = asyncio.get_running_loop()
        for socket in (self._socket, self._disconnects):
            loop.add_reader(socket.FD, self._readable.set)
        try:
            while True:
                for _ in range(RECEIVE_BATCH):
                    self._readable.clear()
                    try:
                        sender = self._socket.recv(zmq.NOBLOCK, copy=False)
                    except zmq.Again:
                        break
                    self._names[sender.get(zmq.SRCFD)] = name = sender.bytes
                    for frame in self._socket.recv_multipart():
                        if message := _decode(frame):
                            yield name, message
                else:
                    self._readable.set()
                while _is_readable(self._disconnects):
                    peer = self._names.pop(recv_monitor_message(self._disconnects)["value"], None)
                    if peer is not None and peer not in self._names.values():  # else it has reconnected
                        yield peer, Disconnected(type="disconnected")
                await (asyncio.sleep(0) if self._readable.is_set() else self._readable.wait())
        finally:
            for socket in (self._socket, self._disconnects):
                loop.remove_reader(socket.FD)

    def close(self) -> None:
        self._socket.disable_monitor()
        self._disconnects.close(linger=0)
        self._socket.close()
        self._authenticator.stop()
        self._context.term()


AgentServer = Server[AgentMessage, Command]


def agent_socket(context: zmq.Context[Any], keys: Keys, identity: bytes, endpoint: str) -> Any:
    """Returns a socket that connects to the controller as the agent `identity`."""
    socket = context.socket(zmq.DEALER)
    socket.setsockopt(zmq.IDENTITY, identity)
    socket.setsockopt(zmq.LINGER, 500)
    socket.setsockopt(zmq.RECONNECT_IVL, 100)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, MAX_RECONNECT_INTERVAL_MS)
    # Reconnect when a heartbeat is not acknowledged. After a one-minute partition, TCP's exponential backoff could
    # otherwise take another minute.
    socket.setsockopt(zmq.TCP_MAXRT, TCP_TIMEOUT_MS)
    socket.setsockopt(zmq.CONNECT_TIMEOUT, TCP_TIMEOUT_MS)
    socket.setsockopt(zmq.SNDHWM, 100_000)
    keys.connect(socket, endpoint)
    return socket


class ChannelClient(Generic[Incoming, Outgoing]):
    """An agent's end of the channel."""

    def __init__(self, paths: RunPaths, identity: bytes) -> None:
        self._paths = paths
        self._identity = identity
        self._keys = Keys.load(paths)
        self._context = zmq.asyncio.Context()
        self.endpoint = ""
        self._files = IOThread("endpoint")
        self._lookup: asyncio.Task[None] | None = None
        self._socket: zmq.asyncio.Socket | None = None
        self._handshakes: zmq.asyncio.Socket | None = None
        self._waiting: list[bytes] = []
        self._connect(retry(_endpoint, paths))

    def dial(self) -> None:
        """Reconnects if the endpoint file has changed. Messages still queued for the old endpoint are lost.

        It works in the background. An agent that waited for the file would miss heartbeats, and its node be blamed.
        """
        if self._lookup is None or self._lookup.done():
            self._lookup = asyncio.create_task(self._follow_endpoint())

    async def _follow_endpoint(self) -> None:
        with contextlib.suppress(OSError):  # the run folder may be unavailable too
            self._connect(await self._files.do(partial(_endpoint, self._paths)))

    def _connect(self, endpoint: str) -> None:
        if endpoint in ("", self.endpoint):
            return
        self._disconnect(linger=0)
        self._socket = agent_socket(self._context, self._keys, self._identity, endpoint)
        self._handshakes = self._socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)
        self.endpoint = endpoint

    def send(self, message: Outgoing) -> None:
        """Queues a message, which is sent as soon as the controller is reachable. Drops one that it would refuse."""
        encoded = fit_json(_encode(message), MAX_MESSAGE_BYTES - ENVELOPE_BYTES)
        if encoded is None:
            return
        self._waiting.append(encoded)
        if len(self._waiting) == 1:  # the messages of one loop iteration are sent together
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        waiting = self._waiting
        self._waiting = []
        if waiting and self._socket is not None:
            self._socket.send_multipart(waiting)

    async def wait_connected(self) -> None:
        """Waits for the next handshake with a controller. Also returns when `dial` replaces the socket."""
        while self._handshakes is None:
            await asyncio.sleep(HEARTBEAT)
        try:
            await self._handshakes.recv_multipart()
        except asyncio.CancelledError:  # `dial` closed the socket, or this task was cancelled
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise

    async def receive(self) -> Incoming | None:
        """Returns the next message, or None if it is malformed or of another protocol version."""
        while True:
            socket = self._socket
            task = asyncio.current_task()
            if socket is None:
                raise ConnectionError("the run has no controller yet")
            try:
                return cast("Incoming | None", _decode(await socket.recv()))
            except asyncio.CancelledError:
                # Closing a socket cancels its pending receive. After `dial`, continue on the new socket.
                if socket is self._socket or (task is not None and task.cancelling()):
                    raise

    def _disconnect(self, linger: int | None = None) -> None:
        self._flush()
        if self._socket is not None and self._handshakes is not None:
            self._socket.disable_monitor()
            self._handshakes.close(linger=0)
            self._socket.close(linger)

    def close(self) -> None:
        if self._lookup is not None:
            self._lookup.cancel()
        self._files.close()
        self._disconnect()
        self._context.term()


AgentClient = ChannelClient[Command, AgentMessage]
