"""Detects stragglers: nodes that are persistently slower than their peers.

In synchronous training every rank has the same step time, so ranks report the share of time that they work rather than
wait (train/runtime/monitors/utilization.py). Three shares are compared:

- between replicas, the time until the first all-reduce with other replicas;
- between the nodes of a replica, the time in which the training thread is running or runnable;
- between all nodes, the time in which network data is in flight. A slow link affects both ends, so a node is judged by
  its best link.

A node is a straggler if nearly all its samples over `slow_after` seconds are well above its peers' median. A single
slow step, noise, a checkpoint, a healing replica or a slowdown of all nodes therefore raises no warning.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

from slurm_ft.core.events import Kind, get_number
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.util.statistics import median

FACTOR = 1.5
"""A sample is slow only if it is at least this multiple of the peers' median."""
MIN_COST = 0.1
"""A sample is slow only if the peers lose at least this fraction of their time."""
MIN_SAMPLES = 5
"""A node is judged on at least this many samples, even if they span more than `slow_after`."""
MAX_FAST_FRACTION = 0.2
"""The fraction of a straggler's samples that may be normal."""
MIN_SHARE = 0.01
"""The lower bound of the divisor when computing a slowdown factor."""
BUSY_SHARE = 0.7
"""Within a replica, a node can be the straggler only if its training thread is busy for this share of the time."""
MAX_NAMES = 4
CHECKS_PER_WINDOW = 10
"""The number of straggler checks per `slow_after` seconds."""

CACHE_ABOVE = 16
"""With more peers than this, one node barely affects the median, so all nodes share a cached median."""

K = TypeVar("K", bound=Hashable)


class PaceSample(NamedTuple):
    """The share of time that a node reported at `t`, and the median of its peers at that time."""

    t: float
    share: float
    peers: float

    @property
    def slow(self) -> bool:
        return self.share >= max(FACTOR * self.peers, self.peers + MIN_COST)


@dataclass(frozen=True)
class Slowdown:
    """A straggler's slowdown factor (`times`), the fraction of time that its peers lose (`cost`), and when it began."""

    times: float
    cost: float
    since: float


class SampleWindow(Generic[K]):
    """The last `span` seconds of samples for a group of nodes or replicas that wait for each other."""

    def __init__(self, span: float) -> None:
        self._span = span
        self._newest: dict[K, tuple[float, float]] = {}  # (time, share)
        self._samples: dict[K, deque[PaceSample]] = {}
        self._cached_median = 0.0
        self._cached_at = float("-inf")

    def add(self, key: K, t: float, share: float) -> None:
        """Adds a sample.

        It is compared only with recent samples of the peers, because all of them may slow down for a while, for example
        during a restart.
        """
        previous, _ = self._newest.get(key, (t, 0.0))
        self._newest[key] = t, share
        interval = t - previous
        peers = self._peer_median(key, t, since=previous - interval)
        if peers is None:
            return
        samples = self._samples.setdefault(key, deque())
        samples.append(PaceSample(t, share, peers))
        # One sample from before the window stays, which shows `judge` that the window is covered.
        while len(samples) > MIN_SAMPLES and samples[1].t <= t - self._span:
            samples.popleft()

    def _peer_median(self, key: K, now: float, since: float) -> float | None:
        """Returns the median share of the peers that have reported since `since`, or None."""
        if now - self._cached_at < self._span / CHECKS_PER_WINDOW:
            return self._cached_median
        shares = [share for other, (t, share) in self._newest.items() if t >= since and other != key]
        result = median(shares) if shares else None
        if result is not None and len(shares) > CACHE_ABOVE:
            self._cached_median = result
            self._cached_at = now
        return result

    def forget(self, key: K) -> None:
        self._newest.pop(key, None)
        self._samples.pop(key, None)

    def judge(self, keys: Iterable[K], now: float) -> Iterator[tuple[K, Slowdown | None]]:
        """Yields (key, Slowdown) for stragglers and (key, None) for normal keys. Skips inconclusive keys."""
        for key in keys:
            samples = self._samples.get(key) or deque[PaceSample]()
            if len(samples) < MIN_SAMPLES or samples[0].t > now - self._span:
                continue
            slow = [sample for sample in samples if sample.slow]
            if len(slow) >= (1 - MAX_FAST_FRACTION) * len(samples):
                share = median(sample.share for sample in samples)
                peers = median(sample.peers for sample in samples)
                yield key, Slowdown(share / max(peers, MIN_SHARE), share - peers, slow[0].t)
            elif 2 * len(slow) < len(samples):
                yield key, None

    def median_share(self, key: K) -> float:
        return median(sample.share for sample in self._samples[key])


class Links:
    """The share of time that each network link between the run's nodes is busy.

    Samples expire after `span` seconds. A query is linear in the number of the node's links.
    """

    def __init__(self, span: float) -> None:
        self._span = span
        self._samples: dict[str, dict[str, tuple[float, float]]] = {}  # by source and destination address
        self._senders: dict[str, set[str]] = {}  # by destination address
        self._addresses: dict[str, set[str]] = {}  # by node
        self._hosts: dict[str, str] = {}  # by address

    def add(self, host: str, source: str, destination: str, share: float, now: float) -> None:
        """Records a node's sample for the link from its address `source` to `destination`."""
        self._hosts[source] = host
        self._addresses.setdefault(host, set()).add(source)
        self._samples.setdefault(source, {})[destination] = now, share
        self._senders.setdefault(destination, set()).add(source)

    def best(self, host: str, now: float) -> float | None:
        """Returns the busy share of the node's best link, taking the worse direction of each.

        Ignores links that leave the run, such as to a file server.
        """
        shares: dict[str, float] = {}
        for own_address in self._addresses.get(host, ()):
            for address, share in self._recent_links(own_address, since=now - self._span):
                peer = self._hosts.get(address)
                if peer and peer != host:
                    shares[peer] = max(share, shares.get(peer, 0.0))
        return min(shares.values(), default=None)

    def _recent_links(self, address: str, since: float) -> list[tuple[str, float]]:
        """Returns (other address, share) for each recent sample of a link from or to `address`."""
        outgoing = {to: (t, share) for to, (t, share) in self._samples[address].items() if t >= since}
        self._samples[address] = outgoing  # forget the expired ones
        links = [(to, share) for to, (_, share) in outgoing.items()]
        for sender in self._senders.get(address, ()):
            if address in self._samples[sender]:
                t, share = self._samples[sender][address]
                if t >= since:
                    links.append((sender, share))
        return links


class StragglerFinding(NamedTuple):
    """The result for a node, or for a replica whose nodes cannot be told apart. `slowdown` is None at normal speed."""

    name: str
    replica: int
    what: str
    slowdown: Slowdown | None


WORK = "{} takes {} times as long as its peers for its part of a training step"
NETWORK = "the network of {} takes {} times as long as that of its peers"


class Utilization:
    """The utilization samples of all nodes. A node must be slow for `span` seconds to be a straggler."""

    def __init__(self, span: float) -> None:
        self._span = span
        self._work = SampleWindow[int](span)
        self._runs: dict[int, SampleWindow[int]] = {}  # by replica, then by node index
        self._network = SampleWindow[str](span)
        self._links = Links(span)

    def started(self, replica: Replica) -> None:
        """Forgets the samples of the replica's previous attempt."""
        self._work.forget(replica.id)
        self._runs.pop(replica.id, None)
        for host in replica.hosts:
            self._network.forget(host)

    def add(self, replica: int, index: int, host: str, report: Mapping[str, Any], now: float) -> None:
        """Adds the report of the replica's node at `index`. Every field is optional."""
        work = get_number(report, "work")
        if work is not None and index == 0:  # includes waiting for the other nodes
            self._work.add(replica, now, work)
        runs = get_number(report, "runs")
        if runs is not None:
            self._runs.setdefault(replica, SampleWindow(self._span)).add(index, now, runs)
        for (source, destination), share in parse_links(report).items():
            self._links.add(host, source, destination, share, now)
        best = self._links.best(host, now)
        if best is not None:
            self._network.add(host, now, best)

    def find(self, training: Sequence[Replica], now: float) -> Iterator[StragglerFinding]:
        """Yields the conclusive results for the nodes of these replicas."""
        replica_of = {host: replica.id for replica in training for host in replica.hosts}
        for host, slowdown in self._network.judge(replica_of, now):
            yield StragglerFinding(host, replica_of[host], NETWORK, slowdown)
        located = set[int]()
        for replica in training:
            for finding in self._within(replica, now):
                if finding.slowdown:
                    located.add(replica.id)
                yield finding
        hosts = {replica.id: replica.hosts for replica in training}
        for number, slowdown in self._work.judge(hosts, now):
            if number not in located:  # otherwise the exact node was reported above
                yield StragglerFinding(one_of(hosts[number]), number, WORK, slowdown)

    def _within(self, replica: Replica, now: float) -> Iterator[StragglerFinding]:
        """Compares the nodes of one replica, which wait for each other in every training step."""
        window = self._runs.get(replica.id)
        if window is None:
            return
        for index, slowdown in window.judge(range(len(replica.hosts)), now):
            waits = window.median_share(index) < BUSY_SHARE
            yield StragglerFinding(replica.hosts[index], replica.id, WORK, None if waits else slowdown)


def parse_links(report: Mapping[str, Any]) -> dict[tuple[str, str], float]:
    """Parses `{"10.0.0.1>10.0.0.2": 0.3}` into shares by (source, destination)."""
    links = report.get("links")
    if not isinstance(links, dict):
        return {}
    shares = {}
    for name, share in links.items():
        source, arrow, destination = str(name).partition(">")
        if arrow:
            shares[source, destination] = float(share)
    return shares


def one_of(hosts: Sequence[str]) -> str:
    """Names a node that is known only to be among these."""
    if len(hosts) == 1:
        return hosts[0]
    names = list(hosts[:MAX_NAMES])
    if len(hosts) > MAX_NAMES:
        names.append("others")
    return f"one of {', '.join(names)}"


def describe(finding: StragglerFinding, slowdown: Slowdown) -> str:
    """Returns a message with the straggler's name, its slowdown and the cost to the other nodes."""
    times = f"{slowdown.times:.1f}" if slowdown.times < 10 else f"{slowdown.times:.0f}"
    return (
        f"{finding.what.format(finding.name, times)}, which costs the others {100 * slowdown.cost:.0f} % of their time"
    )


def to_events(findings: Iterable[StragglerFinding], state: RunState) -> Iterator[tuple[Kind, int, dict[str, Any]]]:
    """Yields (kind, replica, data) for each node that has become a straggler or has caught up."""
    worst: dict[str, StragglerFinding] = {}
    for finding in findings:
        known = worst.get(finding.name)
        if known is None or _cost(finding) > _cost(known):
            worst[finding.name] = finding
    slow = {host for host, details in state.slow.items() if details.until is None}
    for name, (_, replica, _, slowdown) in worst.items():
        if slowdown is None and name in slow:
            yield Kind.HOST_STEADY, replica, {"host": name}
        elif slowdown is not None and name not in slow:
            details = {
                "times": round(slowdown.times, 1),
                "cost": round(slowdown.cost, 3),
                "since": round(slowdown.since, 3),
            }
            yield Kind.HOST_SLOW, replica, {"host": name, **details, "what": describe(worst[name], slowdown)}


def _cost(finding: StragglerFinding) -> float:
    return finding.slowdown.cost if finding.slowdown else 0.0


class StragglerDetector:
    """Records stragglers as events, unless `slow_after` is 0.

    `state` returns the state of the run, and `record` records an event. `now` is the time on the event log's clock.
    """

    def __init__(self, slow_after: float, state: Callable[[], RunState], record: Callable[..., object]) -> None:
        self._utilization = Utilization(slow_after) if slow_after > 0 else None
        self._every = slow_after / CHECKS_PER_WINDOW
        self._checked_at = float("-inf")
        self._state = state
        self._record = record

    def started(self, replica: Replica) -> None:
        if self._utilization:
            self._utilization.started(replica)

    def add(self, replica: int, index: int, host: str, report: Mapping[str, Any], now: float) -> None:
        if self._utilization and report:
            self._utilization.add(replica, index, host, report, now)

    def check(self, now: float) -> None:
        """Records new stragglers and those that have caught up."""
        if self._utilization is None or now - self._checked_at < self._every:
            return
        self._checked_at = now
        state = self._state()
        training = [replica for replica in state.replicas if replica.state is State.TRAINING]
        for kind, number, details in to_events(self._utilization.find(training, now), state):
            self._record(kind, number, **details)
