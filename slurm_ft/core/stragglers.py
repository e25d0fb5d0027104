"""Which host is slower than its peers: judged by what ranks work themselves, not by how long their steps take.

Where all wait for each other, everybody's steps take as long as the slowest one's. So ranks tell in which share of the
time they work and do not wait (train/utilization.py), and three things are compared:

- between replicas, the time until each first reduces something with the others;
- between the hosts of a replica, the time in which the thread that trains runs, or wants to;
- between all hosts, the time for which data is on its way. Both ends of a slow link tell of it, so a host counts by the
  best of its links.

A host is slow when nearly all that was told of it for `slow_after` seconds is clearly more than what is usual for its
peers, and when that costs them a part of their time that is worth a word. So a slow step is no alarm, nor is noise, a
checkpoint or a replica that heals; and when all are slow, nobody is.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any, Generic, NamedTuple, TypeVar

from slurm_ft.core.events import Kind, get_number
from slurm_ft.core.state import Replica, RunState, State

FACTOR = 1.5
"""Times what is usual for its peers."""
MIN_COST = 0.1
"""Share of their time that this costs them."""
MIN_SAMPLES = 5
"""Words that a host has said at least, however long that takes."""
MAX_FAST_FRACTION = 0.2
"""Share of them that may say otherwise."""
MIN_SHARE = 0.01
"""A smaller share is none to say by how many times another one is larger."""
BUSY_SHARE = 0.7
"""Share of the time in which the thread runs for which the other hosts of its replica wait."""
MAX_NAMES = 4
CHECKS_PER_WINDOW = 10
"""In the time that a host must be slow to be called so."""

CACHE_ABOVE = 16
"""Of so many, one more or less does not change what is usual: that is found for all, and some times in a span."""

K = TypeVar("K", bound=Hashable)


class Sample(NamedTuple):
    """A share that a host told at `t`, and what was usual for its peers then."""

    t: float
    share: float
    peers: float

    @property
    def slow(self) -> bool:
        return self.share >= max(FACTOR * self.peers, self.peers + MIN_COST)


@dataclass(frozen=True)
class Slowdown:
    """So many `times` as slow as its peers, `since` when, and the share of their time that this costs them."""

    times: float
    cost: float
    since: float


class SampleWindow(Generic[K]):
    """What was told of each that waits for the others, as far back as it is judged by."""

    def __init__(self, span: float) -> None:
        self._span = span
        self._newest: dict[K, tuple[float, float]] = {}
        self._words: dict[K, deque[Sample]] = {}
        self._usual = float("-inf"), 0.0  # when it was found what is usual for all, and that

    def add(self, key: K, t: float, share: float) -> None:
        """One word of this host. It is compared with those that peers have said since its last one: all are slower for
        a while when one is away, say."""
        before, _ = self._newest.get(key, (t, 0.0))
        self._newest[key] = t, share
        if (peers := self._others(key, t, before - (t - before))) is not None:
            words = self._words.setdefault(key, deque())
            words.append(Sample(t, share, peers))
            while len(words) > MIN_SAMPLES and words[1].t <= t - self._span:
                words.popleft()

    def _others(self, key: K, now: float, since: float) -> float | None:
        """The usual share of its peers that have said one since then."""
        if now - self._usual[0] < self._span / CHECKS_PER_WINDOW:
            return self._usual[1]
        told = [share for other, (t, share) in self._newest.items() if t >= since and other != key]
        found = median(told) if told else None
        if found is not None and len(told) > CACHE_ABOVE:
            self._usual = now, found
        return found

    def forget(self, key: K) -> None:
        self._newest.pop(key, None)
        self._words.pop(key, None)

    def judge(self, keys: Iterable[K], now: float) -> Iterator[tuple[K, Slowdown | None]]:
        """Who of these has been slower than its peers for so long, and None for who is not. Of whom neither can be said
        is left out."""
        for key in keys:
            words = self._words.get(key) or deque[Sample]()
            if len(words) < MIN_SAMPLES or words[0].t > now - self._span:
                continue
            slow = [word for word in words if word.slow]
            if len(slow) >= (1 - MAX_FAST_FRACTION) * len(words):
                share, peers = median(word.share for word in words), median(word.peers for word in words)
                yield key, Slowdown(share / max(peers, MIN_SHARE), share - peers, slow[0].t)
            elif 2 * len(slow) < len(words):
                yield key, None

    def usual(self, key: K) -> float:
        return median(word.share for word in self._words[key])


class Links:
    """For which share of the time data was on its way between the hosts of a run, of late: `span` is how long a word
    counts, in seconds. A question costs as much as the host that it is about has links."""

    def __init__(self, span: float) -> None:
        self._span = span
        self._told: dict[str, dict[str, tuple[float, float]]] = {}  # by sender's and receiver's address
        self._senders: dict[str, set[str]] = {}  # to each address
        self._addresses: dict[str, set[str]] = {}  # of each host
        self._hosts: dict[str, str] = {}  # whose address each is

    def add(self, host: str, here: str, there: str, share: float, now: float) -> None:
        """The host has told this of the link from an address of its own."""
        self._hosts[here] = host
        self._addresses.setdefault(host, set()).add(here)
        self._told.setdefault(here, {})[there] = now, share
        self._senders.setdefault(there, set()).add(here)

    def best(self, host: str, now: float) -> float | None:
        """The share on the host's best link, as the end says that waits longer. One to a file server, say, is none."""
        shares: dict[str, float] = {}
        for here in self._addresses.get(host, ()):
            told = self._told[here] = {to: word for to, word in self._told[here].items() if word[0] >= now - self._span}
            heard = {other: word for other in self._senders.get(here, ()) if (word := self._told[other].get(here))}
            for address, (t, share) in (*told.items(), *heard.items()):
                peer = self._hosts.get(address)
                if peer and peer != host and t >= now - self._span:
                    shares[peer] = max(share, shares.get(peer, 0.0))
        return min(shares.values(), default=None)


class Finding(NamedTuple):
    """What is known of a host, or of the hosts of a replica that cannot be told apart: `slower` is None when they are
    as fast as others."""

    name: str
    replica: int
    what: str
    slower: Slowdown | None


WORK = "{} takes {} times as long as its peers for its part of a step"
NETWORK = "the network of {} takes {} times as long as that of its peers"


class Utilization:
    """What the hosts of a run have told of their pace. `span` is how long one must be slow, in seconds."""

    def __init__(self, span: float) -> None:
        self._span = span
        self._work = SampleWindow[int](span)
        self._runs: dict[int, SampleWindow[int]] = {}  # of the hosts of each replica
        self._network = SampleWindow[str](span)
        self._links = Links(span)

    def started(self, replica: Replica) -> None:
        """What an attempt before has told counts no more."""
        self._work.forget(replica.id)
        self._runs.pop(replica.id, None)
        for host in replica.hosts:
            self._network.forget(host)

    def add(self, replica: int, index: int, host: str, pace: Mapping[str, Any], now: float) -> None:
        """What the ranks on the replica's host of this index have told. Any of it may be missing."""
        if (
            work := get_number(pace, "work")
        ) is not None and index == 0:  # before that, its siblings have waited for it
            self._work.add(replica, now, work)
        if (runs := get_number(pace, "runs")) is not None:
            self._runs.setdefault(replica, SampleWindow(self._span)).add(index, now, runs)
        for (here, there), share in parse_links(pace).items():
            self._links.add(host, here, there, share, now)
        if (best := self._links.best(host, now)) is not None:
            self._network.add(host, now, best)

    def find(self, training: Sequence[Replica], now: float) -> Iterator[Finding]:
        """What can be said by now of the hosts of these replicas."""
        places = {host: r.id for r in training for host in r.hosts}
        for host, slower in self._network.judge(places, now):
            yield Finding(host, places[host], NETWORK, slower)
        odd = set[int]()
        for r in training:
            for finding in self._within(r, now):
                odd |= {r.id} if finding.slower else set()
                yield finding
        hosts = {r.id: r.hosts for r in training}
        for replica, slower in self._work.judge(hosts, now):
            if replica not in odd:  # or the host is known
                yield Finding(one_of(hosts[replica]), replica, WORK, slower)

    def _within(self, r: Replica, now: float) -> Iterator[Finding]:
        """The hosts of one replica, which wait for each other in each step."""
        if (told := self._runs.get(r.id)) is not None:
            for index, slower in told.judge(range(len(r.hosts)), now):
                waits = told.usual(index) < BUSY_SHARE
                yield Finding(r.hosts[index], r.id, WORK, None if waits else slower)


def parse_links(pace: Mapping[str, Any]) -> dict[tuple[str, str], float]:
    """The shares by sender's and receiver's address, from `{"10.0.0.1>10.0.0.2": 0.3}`."""
    links = pace.get("links")
    told = links.items() if isinstance(links, dict) else ()
    return {(ends[0], ends[2]): float(share) for name, share in told if (ends := str(name).partition(">"))[1]}


def one_of(hosts: Sequence[str]) -> str:
    names = [*hosts[:MAX_NAMES], *(["others"] if len(hosts) > MAX_NAMES else [])]
    return names[0] if len(names) == 1 else f"one of {', '.join(names)}"


def describe(finding: Finding, slower: Slowdown) -> str:
    """Who is slow, how much, and what it costs the others. Since when is said beside it."""
    times = f"{slower.times:.1f}" if slower.times < 10 else f"{slower.times:.0f}"
    return f"{finding.what.format(finding.name, times)}, which costs the others {100 * slower.cost:.0f} % of their time"


def to_events(findings: Iterable[Finding], state: RunState) -> Iterator[tuple[Kind, int, dict[str, Any]]]:
    """What is new in these findings, as events: a host that was not known to be slow, or that is no more."""
    worst: dict[str, Finding] = {}
    for finding in findings:
        known = worst.get(finding.name)
        if known is None or _cost(finding) > _cost(known):
            worst[finding.name] = finding
    slow = {host for host, about in state.slow.items() if about.until is None}
    for name, (_, replica, _, slower) in worst.items():
        if slower is None and name in slow:
            yield Kind.HOST_STEADY, replica, {"host": name}
        elif slower is not None and name not in slow:
            about = {"times": round(slower.times, 1), "cost": round(slower.cost, 3), "since": round(slower.since, 3)}
            yield Kind.HOST_SLOW, replica, {"host": name, **about, "what": describe(worst[name], slower)}


def _cost(finding: Finding) -> float:
    return finding.slower.cost if finding.slower else 0.0


class StragglerDetector:
    """`slow_after` is the policy's, 0 turns it off; `state` gives the run's state, and `take` records an event."""

    def __init__(self, slow_after: float, state: Callable[[], RunState], take: Callable[..., object]) -> None:
        self._paces = Utilization(slow_after) if slow_after > 0 else None
        self._every, self._looked = slow_after / CHECKS_PER_WINDOW, float("-inf")
        self._state, self._take = state, take

    def started(self, replica: Replica) -> None:
        if self._paces:
            self._paces.started(replica)

    def add(self, replica: int, index: int, host: str, pace: Mapping[str, Any], now: float) -> None:
        if self._paces and pace:
            self._paces.add(replica, index, host, pace, now)

    def check(self, now: float) -> None:
        """Record who has become slow, and who is slow no more."""
        if self._paces is None or now - self._looked < self._every:
            return
        self._looked, state = now, self._state()
        training = [r for r in state.replicas if r.state is State.TRAINING]
        for kind, replica, about in to_events(self._paces.find(training, now), state):
            self._take(kind, replica, **about)
