"""A model of torchft's Lighthouse, and of the connections to it."""

from __future__ import annotations

import signal
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from slurm_ft.controller.lighthouse import quorum_ids, server
from slurm_ft.controller.lighthouse.join_timeout import JoinTimeout
from slurm_ft.controller.lighthouse.placeholders import Placeholders
from slurm_ft.run_folder.event_log import Follower
from slurm_ft.train.replicas.fencing import step_of
from slurm_ft.train.replicas.lighthouse import LighthouseStatus
from slurm_ft.util.files import write_atomic
from tests.simulations.virtual.kernel import sleep, this_process

HEARTBEAT_INTERVAL = 0.25
STATUS_TIMEOUT = 2.0
DUMMY = "slurm-ft-dummy"
"""The member with which a restarted Lighthouse advances its quorum ID."""


class Request(NamedTuple):
    sender: Connection
    version: int
    commit_failures: int
    at: float


@dataclass(eq=False)
class Quorum:
    """One answer of the Lighthouse. Several in a row may have the same `id`. `requests` are sorted by their key."""

    id: int
    at: float
    requests: dict[str, Request] = field(repr=False)


class Lighthouse:
    def __init__(self, process):
        self.process = process
        self.address = f"http://{process.host}:1"
        self.heartbeats = {}
        self.steps = {}  # of the last quorum's members
        self._kernel = process.kernel
        self._requests = {}
        self._previous = set()
        self._quorum_id = 0

    def serve(self, by_address):
        """Does what controller/lighthouse/server.py does around torchft's server."""
        options = server._parser().parse_known_args(self.process.argv[3:])[0]
        sleep(self._kernel.rng.uniform(0.1, 0.5))
        if options.outlast_sigterm:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
        least = options.join_timeout_ms / 1000
        estimate = JoinTimeout(least, max(least, options.most_join_timeout_ms / 1000))
        log = Follower(options.events, 0)
        placeholders = Placeholders(options.heartbeat_timeout_ms / 1000)
        read_log = partial(server._read, log, estimate, placeholders)
        read_log()
        self._join_timeout = estimate.seconds
        self._heartbeat_timeout = options.heartbeat_timeout_ms / 1000
        self._min_replicas = 1 if estimate.lowered else options.min_replicas
        self._quorum_id = quorum_ids.reserve(options.events, options.address_file.parent)
        if self._quorum_id:
            self._previous = {DUMMY}
            self.heartbeats[DUMMY] = self._kernel.now
        by_address[self.address] = self
        write_atomic(options.address_file, self.address)
        self._send_heartbeats(placeholders)
        server._exit_when_outdated(read_log, estimate, self._join_timeout, options.address_file, self.address)

    def _send_heartbeats(self, placeholders):
        """Stands in for the thread of `Placeholders.run`, whose wakeups would cost real time."""
        if runs(self.process):
            self.heartbeats.update(dict.fromkeys(placeholders.names(self._kernel.now), self._kernel.now))
        if self.process.alive:
            self._kernel.after(HEARTBEAT_INTERVAL, partial(self._send_heartbeats, placeholders))

    def register(self, request):
        """A request stays until the next quorum, also if its sender dies."""
        self._requests[request.sender.name] = request

    def tick(self):
        now = self._kernel.now
        alive = {name for name, at in self.heartbeats.items() if now - at < self._heartbeat_timeout}
        asking = {name: self._requests[name] for name in sorted(alive & self._requests.keys())}
        if not asking or not self._suffice(asking, alive):
            return
        if asking.keys() != self._previous or any(request.commit_failures for request in asking.values()):
            self._quorum_id += 1
            versions = {name: request.version for name, request in asking.items()}
            self._kernel.trace(f"{self.process} forms quorum {self._quorum_id}: {versions}")
        self._previous = set(asking)
        self.steps = {name: step_of(request.version) for name, request in asking.items()}
        left_out = self._requests.keys() - asking.keys()
        self._requests = {name: self._requests[name]._replace(at=now) for name in left_out}
        self._requests = {name: each for name, each in self._requests.items() if each.sender.lighthouse is self}
        quorum = Quorum(self._quorum_id, now, asking)
        for request in asking.values():
            request.sender.answer(self, quorum)

    def _suffice(self, asking, alive):
        if self._previous and self._previous <= asking.keys():  # the fast quorum
            return True
        if len(asking) < self._min_replicas or 2 * len(asking) <= len(alive):
            return False
        waited = self._kernel.now - min(request.at for request in asking.values())
        return len(asking) == len(alive) or waited >= self._join_timeout


class Connection:
    """Sends a `server`'s heartbeats and requests through the real proxy of its agent, which may drop or fence them."""

    def __init__(self, server, network, by_address):
        self.server = server
        self.name = server.name
        self.lighthouse = None
        self._process = server.process
        self._kernel = network.kernel
        self._agent = server.process.agent
        self._network = network
        self._by_address = by_address
        self._connection = None  # stands in for the proxy's task
        self._question = None
        self._is_registered = False
        self._in_flight = None
        self._beat()

    def ask(self, version, commit_failures):
        self._question = version, commit_failures
        self._is_registered = False
        self._exchange()

    def answer(self, lighthouse, quorum):
        if lighthouse is self.lighthouse and self._is_registered:
            self._in_flight = quorum
            self._kernel.after(self._kernel.latency(), self._exchange)

    def _beat(self):
        if self._process.alive and self.server.is_open:
            self._exchange()
            self._kernel.after(HEARTBEAT_INTERVAL, self._beat)
        elif self._process.host not in self._network.dead:
            self.lighthouse = None

    def _exchange(self):
        if not self._connect():
            return
        now = self._kernel.now
        self.lighthouse.heartbeats[self.name] = now
        self._agent.proxy._replied[self.lighthouse.address] = now
        if self._in_flight:
            self.server.on_quorum(self._in_flight)
            self._in_flight = self._question = None
        elif self._question and not self._is_registered:
            self._is_registered = True
            self.lighthouse.register(Request(self, *self._question, now))
        if self.lighthouse.process.alive:
            self.lighthouse.tick()

    def _has_route(self, lighthouse):
        return self._network.connects(self._process.host, lighthouse.process.host)

    def _has_exited_in_order(self, lighthouse):
        """A kill may also come between the answers of one quorum, so the model lets it drop those in flight."""
        return lighthouse.process.code in (-signal.SIGTERM, -signal.SIGINT) and not self._connection.cancelled()

    def _connect(self):
        """Returns whether data flows. A connection to a dead node stays open until the proxy drops it."""
        proxy = self._agent.proxy
        if not runs(self._process) or not runs(self._agent):
            return False
        old = self.lighthouse
        if old and (self._connection.cancelled() or (self._has_route(old) and not old.process.alive)):
            if self._in_flight and self._has_exited_in_order(old):
                return True  # TCP and the proxy deliver what was sent before the end of the stream
            del proxy._tasks[self._connection]
            self.lighthouse = self._in_flight = None
            self._is_registered = False
        if self.lighthouse is None:
            new = self._by_address.get(_read(proxy._address_file))
            if proxy.fenced or proxy.is_muted or not new or not new.process.alive or not self._has_route(new):
                return False
            self.lighthouse = new
            self._connection = self._agent.loops[-1].create_future()
            proxy._tasks[self._connection] = new.address
        return self._has_route(self.lighthouse) and runs(self.lighthouse.process)


def status(network, by_address):
    """Returns what the calling rank reads on the status page, or None."""
    process = this_process()
    proxy = process.agent.proxy
    lighthouse = by_address.get(_read(proxy._address_file))
    is_reachable = lighthouse and not proxy.fenced and network.connects(process.host, lighthouse.process.host)
    if not is_reachable or not runs(lighthouse.process):
        sleep(STATUS_TIMEOUT)
        return None
    return LighthouseStatus(
        lighthouse.steps, {name: process.kernel.now - at for name, at in lighthouse.heartbeats.items()}
    )


def runs(process):
    return process.alive and not process.stopped


def _read(path):
    return path.read_text() if path.exists() else ""
