"""Whose weights differ, what is no alarm, what the controller makes of it, and how it reads."""

from __future__ import annotations

import math
import random
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from slurm_ft.controller.agents import Peer
from slurm_ft.controller.controller import Controller
from slurm_ft.core import divergence
from slurm_ft.core.divergence import WAIT, Comparison, Fingerprint, compare
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.core.state import Divergence, RankId, Replica, RunState, State
from slurm_ft.event_log import read
from slurm_ft.launch.local import LocalLauncher
from slurm_ft.observe import report, runs, status
from slurm_ft.observe.event_text import EventFormatter
from slurm_ft.observe.ledger import Ledger
from slurm_ft.paths import RunPaths
from slurm_ft.train.weights import MAX_OVERHEAD, SamplingSchedule, sampling_interval
from tests.histories import History, write_run

A, B, C = (Fingerprint(100, True, 10.0, (x, -x)) for x in (1.0, 1.5, -4.0))
NAN = replace(A, norm=math.nan, sums=(math.nan, math.nan))


def among(*looks: Fingerprint, ranks: int = 1, whole: bool = True) -> Mapping[RankId, Fingerprint]:
    """These looks, of one replica after the other."""
    return {divmod(i, ranks): replace(look, whole=whole) for i, look in enumerate(looks)}


@pytest.mark.parametrize(
    ("looks", "odd", "clear", "within"),
    [
        (among(A, A, B), [(2, 0)], True, False),
        (among(A, B), [(0, 0), (1, 0)], False, False),
        (among(A, B, C), [(0, 0), (1, 0), (2, 0)], False, False),
        (among(A, NAN, A), [(1, 0)], True, False),
        (among(A, A, A, B, ranks=2), [(1, 1)], True, True),
        (among(A, B, A, B, ranks=2), [(0, 0), (0, 1), (1, 0), (1, 1)], False, True),
        (among(A, B, A, C, A, B, ranks=2, whole=False), [(1, 1)], True, False),
        (among(A, B, C, C, ranks=2, whole=False), [(0, 0), (0, 1), (1, 0), (1, 1)], False, False),
    ],
    ids=[
        "the odd one of three", "of two both are named", "three that all differ", "weights lost in one alone",
        "a rank beside its siblings", "ranks that train apart", "a shard beside the same shard elsewhere",
        "two replicas, shard for shard",
    ],
)  # fmt: skip
def test_who_differs_is_named(
    looks: Mapping[RankId, Fingerprint], odd: list[RankId], clear: bool, within: bool
) -> None:
    assert compare(7, looks) == Divergence(7, tuple(odd), clear, within)


@pytest.mark.parametrize(
    "looks",
    [
        among(A, A, A),
        among(A),
        {},
        among(A, replace(A, sums=(1.0 + 1e-6, -1.0)), A),
        among(NAN, NAN),
        among(A, B, A, B, ranks=2, whole=False),
        among(A, replace(B, size=99)),
        among(*[replace(A, norm=0.0, sums=(0.0, 0.0))] * 2),
    ],
    ids=[
        "equal", "alone", "nobody", "rounding", "lost in all", "shards of one replica",
        "another part of the model", "nothing but zeros",
    ],
)  # fmt: skip
def test_what_may_differ_is_no_alarm(looks: Mapping[RankId, Fingerprint]) -> None:
    assert compare(7, looks) is None


def told(step: int, look: Fingerprint, quorum: int = 1) -> dict[str, object]:
    return {"quorum_id": quorum, "step": step, "ranks": {"0": vars(look)}}


THERE = [(0, 0), (1, 0), (2, 0)]


def test_a_comparison_waits_for_all_that_run_and_not_for_ever() -> None:
    comparison = Comparison()
    for replica, look in enumerate((A, B)):
        comparison.take(replica, told(8, look), 100.0)
        assert comparison.news(THERE, None, 100.0) is None
    found = comparison.news(THERE, None, 100.0 + WAIT)
    assert found and found.odd == ((0, 0), (1, 0))
    comparison.take(2, told(8, A), 101.0 + WAIT)  # too late to say more of this step
    assert comparison.news(THERE, found, 200.0) is None


def test_what_an_older_comparison_would_say_is_not_said_any_more() -> None:
    """One rank was late at step 4, and all have told step 8 since."""
    for early, late in ((A, B), (B, A)):
        comparison = Comparison()
        for replica in range(2):
            comparison.take(replica, told(4, early), 0.0)
        for replica, look in enumerate((A, A, late)):
            comparison.take(replica, told(8, look), 1.0)
        found = comparison.news(THERE, None, 1.0)
        assert (found is not None) is (late is B)
        comparison.take(2, told(4, A), 2.0)
        assert comparison.news(THERE, found, 50.0) is None


def test_nobody_is_the_odd_one_while_some_are_away() -> None:
    """Two of three that are seen to differ: the third tells later which one it is."""
    comparison = Comparison()
    for replica, look in enumerate((A, B)):
        comparison.take(replica, told(4, look), 0.0)
    first = comparison.news(THERE, None, WAIT)
    assert first == Divergence(4, ((0, 0), (1, 0)), clear=False, within=False)
    for step in (8, 16):
        for replica, look in enumerate((A, B, A)):
            comparison.take(replica, told(step, look), 20.0)
    second = comparison.news(THERE, first, 20.0)
    assert second == Divergence(8, ((1, 0),), clear=True, within=False)
    assert comparison.news(THERE, second, 20.0) is None


def test_an_odd_one_that_is_away_is_equal_when_it_has_told_so() -> None:
    comparison = Comparison()
    known = Divergence(4, ((2, 0),), clear=True, within=False)
    for replica in range(2):
        comparison.take(replica, told(8, A), 0.0)
    assert comparison.news(THERE[:2], known, 0.0) is None
    for replica in range(3):
        comparison.take(replica, told(12, A), 1.0)
    assert comparison.news(THERE, known, 1.0) == Divergence(12, (), clear=True, within=False, equal_at=12)


@pytest.mark.parametrize(
    ("state", "odd"),
    [(State.CLEARING, ((2, 0),)), (State.PENDING, ((2, 0),)), (State.PARKED, ()), (State.FAILED, ())],
)
def test_who_trains_no_more_differs_from_nobody(state: State, odd: tuple[RankId, ...]) -> None:
    replicas = (Replica(0, ("a",), 1), Replica(1, ("b",), 1), replace(Replica(2, ("c",), 1), state=state))
    found = divergence.active_divergence(
        RunState(replicas, divergence=Divergence(4, ((2, 0),), clear=True, within=False))
    )
    assert found and found.odd == odd


def test_one_rank_alone_says_nothing_of_the_others() -> None:
    comparison = Comparison()
    comparison.take(0, told(4, A), 0.0)
    assert comparison.news([(0, 0)], Divergence(2, ((1, 0),), True, False), 50.0) is None
    assert not comparison._open  # nor is it kept for ever


def test_only_members_of_one_quorum_are_compared() -> None:
    comparison = Comparison()
    for replica, (quorum, look) in enumerate([(2, A), (3, B), (3, B)]):
        comparison.take(replica, told(8, look, quorum), 0.0)
    assert comparison.news(THERE, None, 50.0) is None


def test_it_is_said_once_with_the_last_equal_step_and_again_when_it_is_over() -> None:
    comparison = Comparison()
    known, said = None, []
    for step, odd in [(0, A), (4, A), (8, B), (12, B), (16, A), (20, A)]:
        for replica, look in enumerate((A, A, odd)):
            comparison.take(replica, told(step, look), float(step))
        found = comparison.news(THERE, known, float(step))
        if found:
            known = found if found.odd else None
            said.append((found.step, found.odd, found.equal_at))
    assert said == [(8, ((2, 0),), 4), (16, (), 16)]


@pytest.mark.parametrize("seed", range(20))
def test_looking_takes_less_than_its_share_and_ranks_that_differ_in_speed_meet(seed: int) -> None:
    chance = random.Random(seed)
    cost, step_seconds = 10 ** chance.uniform(-5, 0), 10 ** chance.uniform(-3, 2)
    seldom = sampling_interval(cost, step_seconds)
    assert cost / (seldom * step_seconds) <= MAX_OVERHEAD
    other = sampling_interval(cost * 3, step_seconds)
    assert other % seldom == 0 and other <= 8 * seldom


def test_the_first_two_commits_of_an_attempt_are_looked_at() -> None:
    rhythm = SamplingSchedule()
    for step in (36, 37):
        assert rhythm.due(step, 63.0 + step)
        rhythm.record_cost(0.03)  # against steps of a second: each 64th
    assert [step for step in range(38, 200) if rhythm.due(step, 100.0 + step - 37)] == [64, 128, 192]


def test_a_short_run_with_quick_looks_is_looked_at_too() -> None:
    rhythm = SamplingSchedule()
    looked = []
    for step in range(40):
        if rhythm.due(step, step * 1e-3):
            looked.append(step)
            rhythm.record_cost(1.0 if step == 0 else 1e-3)  # the first one is slow
    assert looked == [0, 1, 2, 4, 8, 16, 32]


def test_ranks_that_train_apart_are_one_finding_whichever_replica_shows_it_first() -> None:
    first = Divergence(1, ((0, 0), (0, 1)), clear=False, within=True)
    assert first.covers(Divergence(8, ((1, 0), (1, 1)), clear=False, within=True))
    assert not Divergence(1, ((2, 0),), clear=True, within=False).covers(
        Divergence(8, ((1, 0),), clear=True, within=False)
    )


MEANT = "--replicas 1 --nodes-per-replica 4"


def controller(tmp_path: Path, replicas: int, on_divergence: str = "note") -> Controller:
    class Wire:
        endpoint = "tcp://127.0.0.1:1"

    paths = RunPaths(tmp_path / "run")
    paths.create()
    spec = RunSpec("run", ReplicaSpec(("true",)), replicas, policy=Policy(on_divergence=on_divergence))
    made = Controller(paths, spec, LocalLauncher(), Wire(), "s")  # type: ignore[arg-type]
    made.supervisor.state = RunState(
        tuple(Replica(i, (f"node{i}",), state=State.RUNNING, attempt=1, step=1) for i in range(replicas))
    )
    return made


def stepped(made: Controller, replica: int, world: int = 1) -> None:
    peer = Peer(replica, 1, 0, f"node{replica}", 0.0)
    made.dispatcher._on_report(peer, {"type": "stepped", "attempt": 1, "rank": 0, "n": 1, "age": 0.0, "world": world})


def test_replicas_that_train_without_a_manager_are_told_of_once(tmp_path: Path) -> None:
    made = controller(tmp_path, 4)
    for replica in range(4):
        stepped(made, replica)
    assert made.supervisor.state.separate
    assert made.state_writer.snapshot()["notes"][0].endswith(MEANT)
    made.recorder.writer.close()
    assert made.paths.events.read_text().count('"separate"') == 1


@pytest.mark.parametrize(
    ("replicas", "world", "member"),
    [(1, 1, None), (4, 4, None), (4, 1, "replica_0:x")],
    ids=["a single one", "their program joins all ranks itself", "torchft's Manager is there"],
)
def test_replicas_that_may_well_meet_are_not(tmp_path: Path, replicas: int, world: int, member: str | None) -> None:
    made = controller(tmp_path, replicas)
    made.training.progress.of(0).member = member
    stepped(made, 0, world)
    assert not made.supervisor.state.separate
    made.recorder.writer.close()


@pytest.mark.parametrize(
    ("found", "source"),
    [({"loaded": True, "saved": 5.0}, "disk"), ({"loaded": False, "saved": None}, "none"), ({}, None)],
)
def test_a_program_that_steps_again_after_a_kill_trains(tmp_path: Path, found: dict[str, Any], source: str) -> None:
    made = controller(tmp_path, 1)
    (replica,) = made.supervisor.state.replicas
    made.supervisor.state = RunState((replace(replica, attempt=2, ever_joined=True),))
    made.dispatcher._on_report(
        Peer(0, 1, 0, "node0", 0.0), {"type": "stepped", "attempt": 2, "rank": 0, "n": 1, "world": 1, **found}
    )
    assert made.supervisor.state.replicas[0].state is State.TRAINING
    made.recorder.writer.close()
    event = next(event for event in read(made.paths.events) if event.kind is Kind.PROGRESSED)
    assert event.data.get("source") == source


def test_the_first_steps_of_all_attempts_are_no_new_beginning(tmp_path: Path) -> None:
    made = controller(tmp_path, 1)
    made.dispatcher._on_report(
        Peer(0, 1, 0, "node0", 0.0), {"type": "stepped", "attempt": 1, "rank": 0, "n": 1, "loaded": False}
    )
    made.recorder.writer.close()
    event = next(event for event in read(made.paths.events) if event.kind is Kind.PROGRESSED)
    assert "source" not in event.data


def test_it_is_said_in_the_live_view_in_status_and_in_the_report(tmp_path: Path) -> None:
    history = History(4).at(3.0, Kind.SEPARATE, replicas=4, hosts=4)
    ledger = Ledger(history.events)
    assert MEANT in str(EventFormatter().line(history.events[-1]))
    assert any(MEANT in line for line in report.lines(report.compute(ledger)))
    paths = write_run(tmp_path / "run", history.events)
    snapshot = runs.read(paths, history.events[-1].t).snapshot
    assert MEANT in status.note_lines(snapshot)[0]
    assert MEANT in status.to_json(snapshot, 0.0)["run"]["notes"][0]


def test_a_quorum_takes_it_back() -> None:
    history = History(2).at(3.0, Kind.SEPARATE, replicas=2, hosts=2).joins(4.0, 0)
    assert status.from_ledger(Ledger(history.events), 5.0).notes == ()


def look(made: Controller, replica: int, value: float, step: int = 8) -> None:
    """This replica tells its weights."""
    told = {"quorum_id": 1, "step": step, "size": 9, "whole": True, "eps": 1e-7, "norm": 1.0, "sums": [value]}
    made.dispatcher._on_report(
        Peer(replica, 1, 0, f"node{replica}", 0.0), {"type": "weights", "attempt": 1, "rank": 0, "n": 1, **told}
    )


@pytest.mark.parametrize(
    ("wanted", "values", "then"),
    [
        ("note", [0.0, 0.0, 1.0], "note"),
        ("heal", [0.0, 0.0, 1.0], "heal"),
        ("heal", [0.0, 1.0], "note"),
        ("stop", [0.0, 1.0], "stop"),
    ],
    ids=["only told", "the odd one is started again", "of two nobody is the odd one", "the run ends"],
)
def test_what_follows_when_weights_have_parted(tmp_path: Path, wanted: str, values: list[float], then: str) -> None:
    made = controller(tmp_path, len(values), wanted)
    for replica, value in enumerate(values):
        look(made, replica, value)
    state = made.supervisor.state
    assert state.divergence is not None and state.divergence.what == made.state_writer.snapshot()["notes"][0]
    assert (state.replicas[-1].state is State.BROKEN) is (then == "heal")
    assert (state.stop, state.stop_code) == ((state.divergence.what, 93) if then == "stop" else ("", 0))
    made.recorder.writer.close()
    events = list(read(made.paths.events))
    assert [event.data["then"] for event in events if event.kind is Kind.WEIGHTS] == [then]


def parted(odd: list[list[int]], step: int = 8, **more: object) -> dict[str, object]:
    what = "replica 1 on node2 has other weights than the others at step 8"
    return {
        "step": step,
        "odd": odd,
        "clear": True,
        "within": False,
        "equal_at": 4,
        "what": what,
        "then": "note",
    } | more


def test_weights_that_differ_are_an_incident_of_their_own_until_they_are_equal() -> None:
    history = History(3).at(5.0, Kind.WEIGHTS, **parted([[1, 0]]))
    (line,) = [line for line in report.lines(report.compute(Ledger(history.events))) if "weights differ" in line]
    assert line.endswith("not repaired: replica 1 on node2 has other weights than the others at step 8")
    assert report.to_json(report.compute(Ledger(history.events)))["incidents"][0]["replica"] is None
    history.at(9.0, Kind.WEIGHTS, **parted([], 16, what="all weights are equal again at step 16"))
    (incident,) = Ledger(history.events).incidents.all
    assert incident.outcome == "healed"
    assert any("equal again at step 16" in line for line in report.lines(report.compute(Ledger(history.events))))
    assert status.from_ledger(Ledger(history.events), 10.0).notes == ()


def test_an_odd_replica_that_is_started_again_is_one_incident() -> None:
    history = (
        History(3)
        .launch(0.1, 1)
        .ranks(0.5, 1)
        .progressed(2.0, 1)
        .at(5.0, Kind.WEIGHTS, **parted([[1, 0]], then="heal"))
    )
    history.killed(5.0, 1, what="its weights are not those of its peers", signal=None, parted=True)
    (incident,) = Ledger(history.events).incidents.all
    assert (incident.label, incident.cause) == ("1-0", "other weights")


@pytest.mark.parametrize(
    ("found", "words"),
    [
        (
            Divergence(8, ((2, 0), (2, 1)), True, False, 4),
            "replica 2 on c and d has other weights than the others at step 8",
        ),
        (Divergence(8, ((2, 1),), True, True), "rank 1 of replica 2 on d has other weights than the others at step 8"),
        (
            Divergence(8, ((0, 0), (0, 1), (1, 0), (1, 1)), False, False),
            "replica 0 on a and replica 1 on b have different",
        ),
        (
            Divergence(8, ((0, 0), (0, 1)), False, True),
            "ranks 0 and 1 of replica 0 on a have different weights at step 8:",
        ),
    ],
)
def test_the_words_name_who_differs_and_where(found: Divergence, words: str) -> None:
    state = RunState((Replica(0, ("a",), 2), Replica(1, ("b",), 2), Replica(2, ("c", "d"), 1)))
    what = divergence.describe(state, found)
    assert what.startswith(words)
    assert ("had the same at step 4" in what) is (found.equal_at == 4)


def test_a_further_rank_that_differs_is_no_further_incident() -> None:
    history = History(3).at(5.0, Kind.WEIGHTS, **parted([[1, 0]])).at(7.0, Kind.WEIGHTS, **parted([[1, 0], [2, 0]], 16))
    assert len(Ledger(history.events).incidents.all) == 1
