"""The control channel between the controller and its agents: ZeroMQ under CURVE.

Agents dial, the controller listens. A run has two key pairs in its 0700 folder `secret/`: the controller's and the one
that all agents share, without which a connection is refused before any message is read. Messages are JSON objects; one
from another version of this protocol is dropped. What a controller says bears its `epoch` (slurm_ft/lease.py): an agent
obeys the highest one that it knows of, and tells a lower one that it is deposed.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar, cast

import zmq
import zmq.asyncio
import zmq.auth
from zmq.auth.thread import ThreadAuthenticator
from zmq.utils.monitor import recv_monitor_message

from slurm_ft.errors import LaunchError, RunFolderError
from slurm_ft.files import write_atomic
from slurm_ft.paths import RunPaths
from slurm_ft.protocol import VERSION, AgentMessage, Command, Disconnected
from slurm_ft.storage import retry

HEARTBEAT = 1.0
"""Seconds between two signs of life of an agent."""
UNANSWERED_MS = 3000
"""A connection is given up when the other host's kernel has confirmed nothing for so long. ZeroMQ's own pings would ask
the controller itself, and with a thousand agents cost it a fifth of its work."""

Incoming = TypeVar("Incoming", bound=Mapping[str, object])
Outgoing = TypeVar("Outgoing", bound=Mapping[str, object])


def make_keys(paths: RunPaths) -> None:
    """Make the run's two key pairs in its secret folder, unless they are there."""
    for name in ("controller", "agent"):
        if not retry((paths.secret / f"{name}.key_secret").exists):
            previous = os.umask(0o077)
            try:
                zmq.auth.create_certificates(paths.secret, name)
            finally:
                os.umask(previous)


def _load_key_pair(folder: Path, name: str) -> tuple[bytes, bytes]:
    """A key pair (public, secret). Raises RunFolderError when it is not there or not readable."""
    try:
        public, secret = retry(zmq.auth.load_certificate, retry(_existing, folder / f"{name}.key_secret"))
    except (OSError, ValueError) as error:
        raise RunFolderError(f"the run's keys cannot be read: {error}", "only the run's owner can reach it") from None
    assert secret is not None
    return public, secret


def _existing(path: Path) -> Path:
    path.stat()  # ZeroMQ takes every error for a missing file
    return path


def _encode(message: Mapping[str, object]) -> bytes:
    return json.dumps({"v": VERSION, **message}).encode()


def _decode(data: bytes) -> Any:
    try:
        message = json.loads(data.decode())  # which else looks at the first bytes for UTF-16
    except ValueError:
        return None
    return message if isinstance(message, dict) and message.get("v") == VERSION and "type" in message else None


def _endpoint(paths: RunPaths) -> str:
    """Where the run's controller listens, or '' before there is one."""
    return paths.endpoint.read_text() if paths.endpoint.exists() else ""


class _AgentCredentials:
    """ZAP's credentials provider: lets in the holders of the agents' key and nobody else."""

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
    """In a third of the time that `poll` takes."""
    return bool(int(socket.get(zmq.EVENTS)) & READABLE)


KEEPALIVE = {
    zmq.TCP_KEEPALIVE: 1, zmq.TCP_KEEPALIVE_IDLE: 1, zmq.TCP_KEEPALIVE_INTVL: 1, zmq.TCP_KEEPALIVE_CNT: 2,
    zmq.TCP_MAXRT: UNANSWERED_MS,
}  # fmt: skip
AT_ONCE = 100
"""Messages that are taken in before others have their turn."""
LONGEST_MESSAGE = 16 << 20
"""Bytes. The longest message of an agent is a traceback."""


class Server(Generic[Incoming, Outgoing]):
    """The controller's end. Peers are named by bytes that they choose (see `Client`)."""

    def __init__(self, paths: RunPaths, host: str, epoch: int = 0) -> None:
        """Listen on `host`, on the port of the run's last controller if that is free; `epoch` goes with
        every message. Raises LaunchError when nothing can be bound there."""
        self._stamp = {"epoch": epoch} if epoch else {}
        keys = Keys.load(paths)
        self._context = zmq.Context()
        self._news = asyncio.Event()
        self._last: Outgoing | None = None
        self._encoded = b""
        self._gate = ThreadAuthenticator(self._context)  # a thousand handshakes at once hold nobody up
        self._socket = self._context.socket(zmq.ROUTER)
        self._socket.setsockopt(zmq.LINGER, 500)
        # Who has no key is refused after the frame that says so has been read, however long that is.
        self._socket.setsockopt(zmq.MAXMSGSIZE, LONGEST_MESSAGE)
        self._socket.setsockopt(zmq.ROUTER_HANDOVER, 1)
        self._socket.setsockopt(zmq.SNDHWM, 0)
        # The kernel closes the connection to a host that is gone, and asks no agent for that.
        for option, value in KEEPALIVE.items():
            self._socket.setsockopt(option, value)
        keys.secure_server(self._socket, self._gate)
        self._broken = self._socket.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        self._names: dict[int, bytes] = {}  # whose connection each descriptor is
        last = retry(_endpoint, paths)
        try:
            self.endpoint = bind(self._socket, host, "the controller", last)
        except LaunchError:
            self.close()
            raise
        if last != self.endpoint:
            retry(write_atomic, paths.endpoint, self.endpoint, 0o600)

    def send(self, peer: bytes, message: Outgoing) -> None:
        """Send to one peer; a peer that is gone is not an error, its loss is seen elsewhere."""
        if message is not self._last:  # one often goes to many
            self._last, self._encoded = message, _encode({**self._stamp, **message})
        self._socket.send_multipart([peer, self._encoded], zmq.NOBLOCK)
        self._news.set()  # the call may have taken in the word that there is something to read

    async def messages(self) -> AsyncIterator[tuple[bytes, Incoming | Disconnected]]:
        """What peers say; and of type DISCONNECTED, that a peer's connection has broken or was closed."""
        loop = asyncio.get_running_loop()
        for socket in (self._socket, self._broken):
            loop.add_reader(socket.FD, self._news.set)
        try:
            while True:
                for _ in range(AT_ONCE):
                    self._news.clear()
                    try:
                        sender = self._socket.recv(zmq.NOBLOCK, copy=False)
                    except zmq.Again:
                        break
                    self._names[sender.get(zmq.SRCFD)] = name = sender.bytes
                    for frame in self._socket.recv_multipart():
                        if message := _decode(frame):
                            yield name, message
                else:
                    self._news.set()
                while _is_readable(self._broken):
                    gone = self._names.pop(recv_monitor_message(self._broken)["value"], None)
                    if gone is not None and gone not in self._names.values():  # or it has dialled again already
                        yield gone, Disconnected(type="disconnected")
                await (asyncio.sleep(0) if self._news.is_set() else self._news.wait())
        finally:
            for socket in (self._socket, self._broken):
                loop.remove_reader(socket.FD)

    def close(self) -> None:
        self._socket.disable_monitor()
        self._broken.close(linger=0)
        self._socket.close()
        self._gate.stop()
        self._context.term()


AgentServer = Server[AgentMessage, Command]


def agent_socket(context: zmq.Context[Any], keys: Keys, identity: bytes, endpoint: str) -> Any:
    """A socket of `context` that is connected to the controller as the agent of this name."""
    made = context.socket(zmq.DEALER)
    made.setsockopt(zmq.IDENTITY, identity)
    made.setsockopt(zmq.LINGER, 500)
    made.setsockopt(zmq.RECONNECT_IVL, 100)
    made.setsockopt(zmq.RECONNECT_IVL_MAX, 2000)
    # TCP waits longer and longer before it tries again: after a cut of a minute, up to another minute. So we dial again
    # when a sign of life is not confirmed.
    made.setsockopt(zmq.TCP_MAXRT, UNANSWERED_MS)
    made.setsockopt(zmq.CONNECT_TIMEOUT, UNANSWERED_MS)
    made.setsockopt(zmq.SNDHWM, 100_000)
    keys.connect(made, endpoint)
    return made


class Client(Generic[Incoming, Outgoing]):
    """An agent's end."""

    def __init__(self, paths: RunPaths, identity: bytes) -> None:
        self._paths, self._identity = paths, identity
        self._keys = Keys.load(paths)
        self._context = zmq.asyncio.Context()
        self._endpoint = ""
        self._socket: zmq.asyncio.Socket | None = None
        self._welcomes: zmq.asyncio.Socket | None = None
        self._waiting: list[bytes] = []
        self.batching = False
        """Does the controller understand messages that come as one? What is said at the same time does then."""
        retry(self.dial)

    def dial(self) -> None:
        """Connect to where the run's controller is now; what was not sent yet to the last one is lost."""
        endpoint = _endpoint(self._paths)
        if not endpoint or (endpoint == self._endpoint and self._socket is not None):
            return
        self._hang_up(linger=0)
        self._socket = agent_socket(self._context, self._keys, self._identity, endpoint)
        self._welcomes = self._socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)
        self._endpoint = endpoint

    def send(self, message: Outgoing) -> None:
        """Queue a message. It leaves as soon as the controller can be reached."""
        self._waiting.append(_encode(message))
        if not self.batching:
            self._flush()
        elif len(self._waiting) == 1:
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        waiting, self._waiting = self._waiting, []
        if waiting and self._socket is not None:
            self._socket.send_multipart(waiting)

    async def wait_connected(self) -> None:
        """Returns when a controller has let us in: after `dial`, or one that has taken the place of the last."""
        while self._welcomes is None:
            await asyncio.sleep(HEARTBEAT)
        try:
            await self._welcomes.recv_multipart()
        except asyncio.CancelledError:  # `dial` has closed it, or somebody has cancelled us
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise

    async def receive(self) -> Incoming | None:
        """The next message, or None for one that is not of this protocol."""
        while True:
            here, task = self._socket, asyncio.current_task()
            if here is None:
                raise ConnectionError("the run has no controller yet")
            try:
                return cast("Incoming | None", _decode(await here.recv()))
            except asyncio.CancelledError:
                # Closing a socket cancels who listens to it: after `dial` that means to listen to the new one.
                if here is self._socket or (task is not None and task.cancelling()):
                    raise

    def _hang_up(self, linger: int | None = None) -> None:
        self._flush()
        if self._socket is not None and self._welcomes is not None:
            self._socket.disable_monitor()
            self._welcomes.close(linger=0)
            self._socket.close(linger)

    def close(self) -> None:
        self._hang_up()
        self._context.term()


AgentClient = Client[Command, AgentMessage]
