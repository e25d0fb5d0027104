"""The network: which nodes reach each other, the channel between the controller and its agents, and TCP probes."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from unittest import mock

from slurm_ft.util.files import write_atomic
from slurm_ft.wire.channel import MAX_RECONNECT_INTERVAL_MS, TCP_TIMEOUT_MS
from slurm_ft.wire.protocol import VERSION
from tests.simulations.virtual.kernel import Kernel, this_process

TCP_TIMEOUT = TCP_TIMEOUT_MS / 1000
RECONNECT_INTERVAL = 0.1, MAX_RECONNECT_INTERVAL_MS / 1000


class Network:
    """A node's address is its name. Nodes in `cut` reach only themselves and the run folder.

    Those with `dead_links` lack only the fast network, which the collectives within a replica use.
    """

    def __init__(self, kernel: Kernel) -> None:
        self.kernel = kernel
        self.cut: set[str] = set()
        self.dead: set[str] = set()
        self.dead_links: Counter[str] = Counter()  # the faults that last, by node
        self.reboots: Counter[str] = Counter()
        self.servers: dict[str, Server] = {}

    def is_up(self, host: str) -> bool:
        return host not in self.cut and host not in self.dead

    def connects(self, source: str, target: str) -> bool:
        return source == target or (self.is_up(source) and self.is_up(target))

    def carries_collectives(self, source: str, target: str) -> bool:
        has_links = source == target or not (self.dead_links[source] or self.dead_links[target])
        return has_links and self.connects(source, target)

    async def open_connection(self, host: str, port: int):
        """Serves probes, for which a refusal proves that the node is up."""
        while not self.connects(this_process().host, host):
            await asyncio.sleep(1.0)  # TCP retransmits the SYN
        raise ConnectionRefusedError

    async def start_server(self, *arguments):
        """The Lighthouse proxy listens, but the simulated ranks never connect."""
        return mock.NonCallableMock(sockets=[mock.NonCallableMock(getsockname=lambda: ("127.0.0.1", 1))])


class Endpoint:
    def __init__(self, network: Network) -> None:
        self.network = network
        self.process = this_process()
        self.loop = asyncio.get_running_loop()
        self.inbox = asyncio.Queue()
        self.closed = False

    @property
    def is_open(self) -> bool:
        return self.process.alive and not self.closed

    def accept(self, item) -> None:
        self.loop.post(self.inbox.put_nowait, item)

    def close(self) -> None:
        self.closed = True


def _encoded(message):
    """Returns the message as the receiver would decode it."""
    return json.loads(json.dumps({"v": VERSION, **message}))


class Connection:
    """Delivers in order. Data that waits for TCP_TIMEOUT in a partition is lost, and the connection is closed."""

    def __init__(self, client: Client, server: Server) -> None:
        self.client = client
        self.server = server
        self.is_open = True
        self._network = client.network
        self._in_flight = []  # (receiver, item)
        self._stalled_since = None
        self._check()

    def send(self, receiver: Endpoint, item) -> None:
        self._in_flight.append((receiver, item))
        kernel = self._network.kernel
        kernel.after(kernel.latency(), self._deliver)

    def _has_route(self) -> bool:
        return self._network.connects(self.client.process.host, self.server.process.host)

    def _deliver(self) -> None:
        while self._in_flight and self.is_open and self._has_route():
            receiver, item = self._in_flight.pop(0)
            if receiver.is_open:
                receiver.accept(item)

    def _check(self) -> None:
        kernel = self._network.kernel
        self._deliver()
        if self._has_route():
            self._stalled_since = None
            broken = not (self.client.is_open and self.server.is_open and self.client.connection in (self, None))
        else:
            self._stalled_since = self._stalled_since or kernel.now
            broken = kernel.now - self._stalled_since >= TCP_TIMEOUT
        if not broken:
            kernel.after(kernel.rng.uniform(0.1, 0.5), self._check)
            return
        self.is_open = False
        if self.server.is_open and self.server.connections.get(self.client.identity) is self:
            self.server.accept((self.client.identity, {"type": "disconnected"}))
        if self.client.connection is self:
            self.client.connection = None
            self.client.connect()


class Server(Endpoint):
    """Replaces `channel.AgentServer`."""

    def __init__(self, network: Network, paths, host: str, epoch: int = 0) -> None:
        super().__init__(network)
        self._stamp = {"epoch": epoch} if epoch else {}
        self.connections: dict[bytes, Connection] = {}
        port = 1
        while (other := network.servers.get(f"tcp://{host}:{port}")) and other.is_open:
            port += 1
        self.endpoint = f"tcp://{host}:{port}"
        network.servers[self.endpoint] = self
        if not paths.endpoint.exists() or paths.endpoint.read_text() != self.endpoint:
            write_atomic(paths.endpoint, self.endpoint)

    def send(self, peer: bytes, message) -> None:
        if connection := self.connections.get(peer):
            connection.send(connection.client, _encoded({**self._stamp, **message}))

    def messages(self) -> Server:
        return self

    def __aiter__(self) -> Server:
        return self

    async def __anext__(self):
        return await self.inbox.get()

    async def aclose(self) -> None:
        pass


class Client(Endpoint):
    """Replaces `channel.AgentClient`."""

    def __init__(self, network: Network, paths, identity: bytes) -> None:
        super().__init__(network)
        self.identity = identity
        self.connection: Connection | None = None
        self._paths = paths
        self.endpoint = ""
        self._queued = []
        self._handshakes = asyncio.Queue()
        self.dial()

    def dial(self) -> None:
        endpoint = self._paths.endpoint.read_text() if self._paths.endpoint.exists() else ""
        if endpoint != self.endpoint:
            self.endpoint = endpoint
            self.connection = None
            self._queued.clear()
            self.connect()

    def connect(self) -> None:
        if self.connection is not None or not self.is_open:
            return
        kernel = self.network.kernel
        server = self.network.servers[self.endpoint]
        both_run = server.is_open and not server.process.stopped and not self.process.stopped
        if not both_run or not self.network.connects(self.process.host, server.process.host):
            kernel.after(kernel.rng.uniform(*RECONNECT_INTERVAL), self.connect)
            return
        self.connection = server.connections[self.identity] = Connection(self, server)
        self.loop.post(self._handshakes.put_nowait, None)
        self._flush()

    def send(self, message) -> None:
        self._queued.append(_encoded(message))
        self._flush()

    def _flush(self) -> None:
        while self._queued and self.connection is not None:
            self.connection.send(self.connection.server, (self.identity, self._queued.pop(0)))

    async def wait_connected(self) -> None:
        await self._handshakes.get()

    async def receive(self):
        return await self.inbox.get()
