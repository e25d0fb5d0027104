"""Finds the node or link that is to blame for broken or slow communication, by testing pairs of nodes.

Every node is tested with both of its neighbors in a ring. One good pair clears a node. A node without one is tested
again with a cleared node, and is blamed if that fails too. A bad pair of two cleared nodes is repeated, and then their
link is blamed. So nothing is blamed for a single measurement, and N nodes take about N tests in a few rounds.

A pair is bad if it hangs, returns wrong data, or takes over three times as long as the lower quartile of all pairs. If
no pair is good, no node is blamed, and the first error is reported.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from slurm_ft.core.event_data import NetworkTested
from slurm_ft.health.collectives import MIN_DIFFERENCE, SLOW_FACTOR, neighbor_rounds

Pair = tuple[str, str]


class Measurement(NamedTuple):
    """The result of testing a pair: why it failed, or the `seconds` that each GPU took with its counterpart.

    Unless it `has_run`, the error is one of Slurm or of the software, and says nothing about the network.
    """

    error: str = ""
    seconds: tuple[float, ...] = ()
    has_run: bool = True


MeasureRound = Callable[[Sequence[Pair]], Awaitable[Sequence[Measurement]]]
"""Tests pairs that have no node in common, at the same time."""


async def find_faults(hosts: Sequence[str], measure: MeasureRound) -> list[tuple[str, str]]:
    """Returns (node, fault) pairs. `hosts` has at least two nodes."""
    ring: dict[Pair, Measurement] = {}
    for pairs in _ring_rounds(hosts):
        ring.update(zip(pairs, await measure(pairs), strict=True))
    usual = _usual_seconds(ring.values())
    problems = {pair: _problem(measurement, usual) for pair, measurement in ring.items()}
    bad = [pair for pair, problem in problems.items() if problem]
    cleared = {host for pair in ring if pair not in bad for host in pair}
    if not cleared:
        host, peer = bad[0]
        unclear = "either node may be at fault" if len(hosts) == 2 else "no other pair of nodes works either"
        return [(host, f"communication with {peer} {problems[host, peer]}; {unclear}")]

    links = [pair for pair in bad if cleared.issuperset(pair)]
    partners = itertools.cycle([host for host in hosts if host in cleared])
    # The first node of a pair starts the test, which one without a link may be unable to do.
    suspects = [(_new_partner(host, partners, len(cleared), bad), host) for host in hosts if host not in cleared]
    repeated: dict[Pair, str | None] = {}
    for pairs in _disjoint_rounds(suspects + links):
        repeated.update(zip(pairs, [_problem(each, usual) for each in await measure(pairs)], strict=True))

    faults = []
    for peer, host in suspects:
        if problem := repeated[peer, host]:
            peers = sorted(_partners_of(host, bad) | {peer})
            faults.append((host, f"communication {problem} (tested with {', '.join(peers)})"))
    for host, peer in links:
        if problem := repeated[host, peer]:
            faults.append((host, f"communication with {peer} {problem}, although both work with other nodes"))
    return faults


async def find_cut_off(hosts: Sequence[str], helpers: Sequence[str], measure: MeasureRound) -> NetworkTested:
    """Finds those of `hosts` that a run must do without. Neither slowness nor a test that has not run is a reason."""
    results: list[tuple[Pair, Measurement]] = []

    async def measure_errors(pairs: Sequence[Pair]) -> list[Measurement]:
        measurements = [each._replace(seconds=()) for each in await measure(pairs)]
        results.extend(zip(pairs, measurements, strict=True))
        return measurements

    faults = await find_faults([*hosts, *helpers], measure_errors)
    last = {host: each for pair, each in results for host in pair}
    if not any(each.has_run for _, each in results):
        return {"what": f"the network test cannot run: {last[hosts[0]].error}"}
    if all(each.error for _, each in results):
        return {"what": "the network test fails on {}: {}".format(*faults[0]), "all_fail": True}
    bad = {host: fault for host, fault in faults if host in hosts and last[host].has_run}
    if not bad:
        return {"what": "the network test finds no node at fault"}
    return {"what": f"{', '.join(bad)} failed the network test: {next(iter(bad.values()))}", "hosts": list(bad)}


def _ring_rounds(hosts: Sequence[str]) -> list[list[Pair]]:
    rounds = [[(0, 1)]] if len(hosts) == 2 else neighbor_rounds(len(hosts))
    return [[(hosts[first], hosts[second]) for first, second in pairs] for pairs in rounds if pairs]


def _partners_of(host: str, pairs: Iterable[Pair]) -> set[str]:
    return {name for pair in pairs if host in pair for name in pair} - {host}


def _new_partner(host: str, partners: Iterator[str], count: int, tested: Sequence[Pair]) -> str:
    """Returns the next of `count` partners with which `host` has not been tested, or else any."""
    for partner in itertools.islice(partners, count):
        if (host, partner) not in tested and (partner, host) not in tested:
            return partner
    return next(partners)


def _disjoint_rounds(pairs: Iterable[Pair]) -> list[list[Pair]]:
    """Groups pairs into rounds in which no node is in two tests, which would slow each other down."""
    rounds: list[list[Pair]] = []
    for pair in pairs:
        for others in rounds:
            if all(set(pair).isdisjoint(other) for other in others):
                others.append(pair)
                break
        else:
            rounds.append([pair])
    return rounds


def _usual_seconds(measurements: Iterable[Measurement]) -> list[float]:
    """Returns each GPU's time in a healthy pair: the lower quartile, because one slow node spoils two pairs."""
    by_gpu = zip(*(measurement.seconds for measurement in measurements if not measurement.error), strict=True)
    return [sorted(times)[len(times) // 4] for times in by_gpu]


def _problem(measurement: Measurement, usual: Sequence[float]) -> str | None:
    """Returns what is wrong with a pair, as a phrase to follow "communication", or None if it is good."""
    if measurement.error:
        return f"failed: {measurement.error}"
    factors = {
        gpu: seconds / expected
        for gpu, (seconds, expected) in enumerate(zip(measurement.seconds, usual, strict=False))
        if seconds > SLOW_FACTOR * expected and seconds - expected > MIN_DIFFERENCE
    }
    if not factors:
        return None
    where = f" on GPU {', '.join(map(str, factors))}" if len(factors) < len(usual) else ""
    return f"is slow{where}: it takes {max(factors.values()):.0f} times as long as between other nodes"
