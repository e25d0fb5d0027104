"""Straggler detection, replacement and reporting."""

from __future__ import annotations

import json
import random
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from slurm_ft.agent.aggregator import ReportAggregator
from slurm_ft.core import stragglers
from slurm_ft.core.decide import decide
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.move_decisions import StartMove
from slurm_ft.core.move_state import Method
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.core.stragglers import NETWORK, WORK, Links, SampleWindow, Slowdown, StragglerDetector, Utilization
from slurm_ft.core.transitions import fold, observe
from slurm_ft.observe import report, status
from slurm_ft.observe.ledger import Ledger
from slurm_ft.train.runtime import progress as rank_progress
from slurm_ft.train.runtime.monitors import utilization
from tests.support.histories import T0, History

SPAN = 60.0
SECONDS = 90
Shares = Callable[[int], float]
"""Maps a second to the share reported in it."""


def noisy(share: float, seed: int, noise: float = 0.15) -> Shares:
    numbers = random.Random(seed)
    return lambda _: max(0.0, min(1.0, share + numbers.uniform(-noise, noise)))


def judged(*hosts: Shares, seconds: int = SECONDS, every: int = 1) -> dict[int, Slowdown | None]:
    """Returns the results after these nodes have reported for `seconds`."""
    window = SampleWindow[int](SPAN)
    for t in range(0, seconds, every):
        for host, share in enumerate(hosts):
            window.add(host, t + host / 10, share(t))
    return dict(window.judge(range(len(hosts)), float(seconds)))


def test_straggler_is_detected_with_slowdown_and_cost() -> None:
    result = judged(noisy(0.4, 1), noisy(0.9, 2, 0.05), noisy(0.4, 3))
    slowdown = result[1]
    assert slowdown is not None and slowdown.times == pytest.approx(2.2, abs=0.3)
    assert slowdown.cost == pytest.approx(0.5, abs=0.1)
    assert (result[0], result[2]) == (None, None)


@pytest.mark.parametrize(
    "hosts",
    [
        [noisy(0.5, 1, 0.3), noisy(0.5, 2, 0.3), noisy(0.5, 3, 0.3)],
        [noisy(0.4, 1), lambda t: 0.95 if t == 70 else 0.4, noisy(0.4, 3)],
        [noisy(0.95, 1, 0.05), noisy(0.95, 2, 0.05)],
        [noisy(0.4, 1), lambda t: 0.95 if 40 < t < 60 else 0.4, noisy(0.4, 3)],
        [noisy(0.4, 1), lambda t: 0.95 if t > 50 else 0.4, noisy(0.4, 3)],
        [lambda t: 0.9 if t > 30 else 0.3] * 2,
        [lambda _: 0.001, lambda _: 0.05],
    ],
    ids=["noise", "one slow step", "all are slow", "20 s of a checkpoint", "not for long enough", "all become slow",
         "negligible cost"],
)  # fmt: skip
def test_no_false_alarms(hosts: Sequence[Shares]) -> None:
    assert [slowdown for slowdown in judged(*hosts).values() if slowdown] == []


def test_too_few_samples_are_inconclusive() -> None:
    slow = (lambda _: 0.4), (lambda _: 0.9)
    assert judged(*slow, seconds=40) == {}
    assert judged(*slow, seconds=90, every=30) == {}
    assert judged(*slow, seconds=400, every=30)[1] is not None


# --- in a run ------------------------------------------------------------------------------------------------------


HOSTS = ("a", "b", "c", "d")


def run(hosts: int = 1, seconds: int = SECONDS, **samples: Callable[[int], dict[str, Any]]) -> dict[str, Any]:
    """Returns the last event for each node after `seconds` of these reports. `hosts` is the nodes per replica."""
    replicas = [Replica(i, HOSTS[i * hosts : (i + 1) * hosts], 1, State.TRAINING) for i in range(len(samples) // hosts)]
    clock = [0.0]
    events = list[tuple[Kind, int, dict[str, Any]]]()
    state = RunState(tuple(replicas))

    def take(kind: Kind, replica: int, **fields: Any) -> None:
        nonlocal state
        events.append((kind, replica, fields))
        state = observe(state, Event(clock[0], kind, replica, fields))

    detector = StragglerDetector(SPAN, lambda: state, take)
    for t in range(seconds):
        clock[0] = float(t)
        for r in replicas:
            for index, host in enumerate(r.hosts):
                detector.add(r.id, index, host, samples[host](t), float(t))
        detector.check(float(t))
    return {fields["host"]: (kind, replica, fields.get("what", "")) for kind, replica, fields in events}


def works(share: float, **more: Any) -> Callable[[int], dict[str, Any]]:
    return lambda _: {"work": share, **more}


def test_large_group_shares_one_median_per_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """A median for each sample would take quadratic time."""
    window = SampleWindow[int](SPAN)
    hosts = range(2 * stragglers.CACHE_ABOVE)
    for host in hosts:
        window.add(host, 0.0, 0.4)
    median = Mock(wraps=stragglers.median)
    monkeypatch.setattr(stragglers, "median", median)

    for host in hosts:
        window.add(host, SPAN / stragglers.CHECKS_PER_WINDOW, 0.4)

    assert median.call_count == 1


def test_straggler_and_its_recovery_are_reported() -> None:
    kind, replica, what = run(a=works(0.3), b=works(0.9), c=works(0.3))["b"]
    assert (kind, replica) == (Kind.HOST_SLOW, 1)
    assert what.startswith("b takes 3.0 times as long as its peers for its part of a training step, ")
    assert what.endswith("which costs the others 60 % of their time")
    after = run(a=works(0.3), b=lambda t: {"work": 0.9 if t < 100 else 0.3}, c=works(0.3), seconds=160)
    assert after == {"b": (Kind.HOST_STEADY, 1, "")}


def test_straggler_within_a_replica_is_the_node_that_never_waits() -> None:
    fast = works(0.3, runs=0.4)
    slow = works(0.9, runs=0.4)
    inside = {"a": fast, "b": fast, "c": slow, "d": works(0.9, runs=0.99)}
    result = run(hosts=2, **inside)
    assert {name: kind for name, (kind, *_) in result.items()} == {"d": Kind.HOST_SLOW}
    alike = {**inside, "d": slow}  # as on GPUs, where thread time reveals nothing
    assert {name: kind for name, (kind, *_) in run(hosts=2, **alike).items()} == {"one of c, d": Kind.HOST_SLOW}
    waits = {**inside, "c": works(0.3, runs=0.1), "d": works(0.3, runs=0.5)}  # busy with logging, but delays nobody
    assert run(hosts=2, **waits) == {}


def test_recorded_samples_of_three_replicas() -> None:
    """Recorded under load: node2 gets 10% of a CPU until node4 replaces it, then node3 is limited to 1 Mbit/s."""
    samples = Utilization(4.0)
    result = dict[str, str]()
    hosts = dict[int, str]()
    for line in (Path(__file__).parents[2] / "support" / "recorded" / "paces.jsonl").read_text().splitlines():
        reported = json.loads(line)
        if hosts.get(reported["replica"]) != reported["host"]:
            hosts[reported["replica"]] = reported["host"]
            samples.started(Replica(reported["replica"], (reported["host"],)))
        samples.add(reported["replica"], 0, reported["host"], reported["pace"], reported["t"])
        replicas = [Replica(number, (host,)) for number, host in hosts.items()]
        result |= {name: what for name, _, what, slowdown in samples.find(replicas, reported["t"]) if slowdown}
    assert result == {"node2": WORK, "node3": NETWORK}


def ring(*shares: float) -> dict[str, Callable[[int], dict[str, Any]]]:
    """Returns reports for a ring of nodes whose outgoing links are busy for these shares of the time."""
    ends = [f"10.0.0.{i}>10.0.0.{(i + 1) % len(shares)}" for i in range(len(shares))]
    to_files = [f"10.0.0.{i}>10.9.9.9" for i in range(len(shares))]
    return {HOSTS[i]: works(0.3, links={ends[i]: shares[i], to_files[i]: 0.9}) for i in range(len(shares))}


def test_network_straggler_is_the_node_without_a_fast_link() -> None:
    result = run(**ring(0.02, 0.8, 0.8, 0.02))  # from b to c, and from c to d
    assert {name: kind for name, (kind, *_) in result.items()} == {"c": Kind.HOST_SLOW}
    assert result["c"][2].startswith("the network of c takes 40 times as long as that of its peers, which costs")
    assert run(**ring(0.8, 0.8)) == {}, "two nodes cannot be told apart"


def test_link_samples_expire() -> None:
    links = Links(SPAN)
    links.add("a", "10.0.0.1", "10.0.0.2", 0.2, 0.0)
    links.add("b", "10.0.0.2", "10.0.0.1", 0.5, 1.0)
    assert links.best("a", 2.0) == 0.5, "the worse direction counts"
    assert links.best("a", SPAN + 2.0) is None


# --- replacement and reporting --------------------------------------------------------------------------------------


SLOW = {"host": "node2", "since": T0 + 30, "times": 2.1, "cost": 0.4, "what": "node2 takes 2.1 times as long"}


def history() -> History:
    log = History(3)
    log.events[0] = replace(log.events[0], data={**log.events[0].data, "spares": ["node9"]})
    for replica in range(3):
        log.launch(1, replica).ranks(2, replica).joins(3, replica).commit(5, replica, 1).progressed(5, replica)
    return log.at(90, Kind.HOST_SLOW, 1, **SLOW)


def test_replace_slow_moves_a_straggler_while_its_peers_train() -> None:
    log = history().at(91, Kind.MOVE_PROBED, 1, attempt=1, methods=["peers"])
    state, policy, now = fold(log.sorted()), Policy(replace_slow=True), T0 + 100
    assert decide(now, state, Policy())[0] == []
    assert decide(now, replace(state, spares=()), policy)[0] == []
    assert decide(now, state, policy)[0] == [StartMove(1, {"node2": SLOW["what"]}, Method.PEERS)]
    assert not any(isinstance(item, StartMove) for item in decide(now, fold(log.killed(92, 0).sorted()), policy)[0])


def test_status_and_report_show_stragglers() -> None:
    ledger = Ledger(history().sorted())
    (note,) = status.from_ledger(ledger, ledger.last or 0.0).notes
    assert note.startswith("since ") and note.endswith("node2 takes 2.1 times as long")
    assert any("node2 takes 2.1 times" in line for line in report.lines(report.compute(ledger)))
    after = report.compute(Ledger(history().at(200, Kind.HOST_STEADY, 1, host="node2").sorted()))
    assert after.status.notes == ()
    assert [line for line in report.lines(after) if line.startswith("straggler: from ")]


# --- measurement in the ranks ---------------------------------------------------------------------------------------


def test_work_time_excludes_waits_and_ends_at_the_first_reduction() -> None:
    now = [0.0]

    def work(seconds: float) -> None:
        now[0] += seconds

    lap = utilization.WorkTimer(lambda: now[0], lambda a, b: b - a)
    lap.next()
    work(1.0)
    with lap.waiting():
        work(10.0)
        with lap.waiting():
            work(10.0)
    work(2.0)
    lap.pause()
    with lap.waiting():
        work(10.0)
    with lap.working():
        work(0.5)
    work(10.0)
    assert lap.next() == 3.5


def test_meter_reports_shares_and_resets_after_an_irregular_vote(monkeypatch: pytest.MonkeyPatch) -> None:
    reported: list[Mapping[str, Any]] = []
    now = [100.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    monkeypatch.setattr(time, "thread_time", lambda: 0.0)  # makes sampling free, however many sockets are open
    monkeypatch.setattr(utilization, "links", dict)
    monkeypatch.setattr(utilization, "runnable_seconds", lambda: now[0] / 2)
    meter = utilization.Meter(lambda kind, **fields: reported.append(fields))
    for seconds, work in ((0.0, 0.1), (0.6, 0.3), (0.6, 0.3), (5.0, None), (1.0, 0.2)):
        now[0] += seconds
        meter.on_vote(work)
        meter.on_optimizer_step()
    assert reported == [{"work": 0.5, "runs": 0.5, "links": {}}, {"work": 0.2, "runs": 0.5, "links": {}}]


@pytest.mark.parametrize("phase", ["eval", "checkpoint"])
def test_meter_discards_a_period_with_an_announced_pause(monkeypatch, phase):
    reported = []
    now = [100.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    monkeypatch.setattr(time, "thread_time", lambda: 0.0)
    monkeypatch.setattr(rank_progress, "_phase", None)
    meter = utilization.Meter(lambda kind, **fields: reported.append(fields["work"]))
    meter.on_vote(0.1)
    rank_progress.report_phase(phase)
    for seconds, work in ((40.0, 40.0), (2.0, 0.5)):
        now[0] += seconds
        meter.on_vote(work)
    assert reported == [0.25]


def test_link_counters_show_delivered_bytes() -> None:
    with socket.create_server(("127.0.0.2", 0)) as server:
        with socket.create_connection(server.getsockname(), source_address=("127.0.0.1", 0)) as client:
            peer, _ = server.accept()
            before = utilization.links()
            size = 1 << 16
            client.sendall(bytes(size))
            left = size
            while left:
                left -= len(peer.recv(left))
            after = utilization.links()
            peer.close()
    (link,) = [key for key, (ends, _, _) in after.items() if ends == "127.0.0.1>127.0.0.2"]
    assert after[link][2] - before[link][2] == size


def test_link_shares_ignore_links_with_little_traffic() -> None:
    before = {"1": ("a>b", 1.0, 1000), "2": ("a>c", 5.0, 0)}
    after = {"1": ("a>b", 1.5, 9000), "2": ("a>c", 5.9, 10), "3": ("a>b", 0.2, 1000)}
    assert utilization.link_utilization(before, after, 2.0) == {"a>b": 0.25}


def test_agent_reports_the_maximum_of_its_ranks_once() -> None:
    observed = ReportAggregator(1, lambda message: None, lambda *_: None)
    observed.handle_packet(0, {"type": "pace", "m": 0, "work": 0.2, "runs": 0.9, "links": {"a>b": 0.1}})
    observed.handle_packet(1, {"type": "pace", "m": 0, "work": 0.3, "runs": 0.5, "links": {"a>b": 0.4, "a>c": 0.2}})
    assert observed.heartbeat_fields()["pace"] == {"work": 0.3, "runs": 0.9, "links": {"a>b": 0.4, "a>c": 0.2}}
    assert observed.heartbeat_fields()["pace"] == {}
