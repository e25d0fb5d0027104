"""Divergence detection, the controller's response, and its messages."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from slurm_ft.controller.agents import AgentRecord
from slurm_ft.controller.controller import Controller
from slurm_ft.core import divergence
from slurm_ft.core.divergence import WAIT, DivergenceDetector, Fingerprint, compare
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.core.state import Divergence, RankId, Replica, RunState, State
from slurm_ft.core.transitions import observe
from slurm_ft.launch.local.launcher import LocalLauncher
from slurm_ft.observe import report, runs, status
from slurm_ft.observe.event_lines import EventFormatter
from slurm_ft.observe.ledger import Ledger
from slurm_ft.run_folder.event_log import read
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.runtime.monitors.weights import MAX_OVERHEAD, SamplingSchedule, sampling_interval
from tests.support.histories import History, write_run

A, B, C = (Fingerprint(100, True, 10.0, (x, -x)) for x in (1.0, 1.5, -4.0))
NAN = replace(A, norm=math.nan, sums=(math.nan, math.nan))


def among(*fingerprints: Fingerprint, ranks: int = 1, whole: bool = True) -> Mapping[RankId, Fingerprint]:
    """Assigns fingerprints to ranks, replica by replica."""
    return {divmod(i, ranks): replace(fingerprint, whole=whole) for i, fingerprint in enumerate(fingerprints)}


@pytest.mark.parametrize(
    ("fingerprints", "outliers", "clear", "within"),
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
        "one outlier of three", "of two both are named", "three that all differ", "NaN in one replica",
        "outlier within a replica", "unsynced ranks", "one diverged shard",
        "two replicas, shard for shard",
    ],
)  # fmt: skip
def test_outliers_are_identified(
    fingerprints: Mapping[RankId, Fingerprint], outliers: list[RankId], clear: bool, within: bool
) -> None:
    assert compare(7, fingerprints) == Divergence(7, tuple(outliers), clear, within)


@pytest.mark.parametrize(
    "fingerprints",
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
        "equal", "alone", "nobody", "rounding", "NaN in all", "shards of one replica",
        "another part of the model", "nothing but zeros",
    ],
)  # fmt: skip
def test_expected_differences_are_not_divergence(fingerprints: Mapping[RankId, Fingerprint]) -> None:
    assert compare(7, fingerprints) is None


def message(step: int, fingerprint: Fingerprint, quorum: int = 1) -> dict[str, object]:
    return {"quorum_id": quorum, "step": step, "ranks": {"0": vars(fingerprint)}}


class Comparison:
    """A detector that only reports. All replicas have committed every step, and `known` has been found before."""

    def __init__(self, replicas: int = 3, ranks: int = 1, known: Divergence | None = None) -> None:
        members = (Replica(i, (f"node{i}",), ranks, State.TRAINING, committed=99) for i in range(replicas))
        self.state = RunState(tuple(members), divergence=known)
        self._events: list[Event] = []
        spec = RunSpec("run", ReplicaSpec(("true",)), replicas)
        self.detector = DivergenceDetector(print, spec, 0.0, lambda: self.state, self._record)
        self.add = self.detector.add

    def _record(self, kind: Kind, **data: Any) -> None:
        self._events.append(Event(0.0, kind, None, data))
        self.state = observe(self.state, self._events[-1])

    def leave(self, replica: int) -> None:
        self.state = self.state.with_replica(replace(self.state.replicas[replica], state=State.PENDING))

    def poll(self, now: float) -> list[tuple[int, tuple[RankId, ...], bool]]:
        """Returns the step, the outliers and `clear` of each result since the last call."""
        self.detector.check(now)
        events, self._events = self._events, []
        return [(event.data["step"], event.data["odd"], event.data["clear"]) for event in events]


def test_comparison_waits_for_running_ranks_until_the_timeout() -> None:
    comparison = Comparison()
    for replica, fingerprint in enumerate((A, B)):
        comparison.add(replica, message(8, fingerprint), 100.0)
        assert comparison.poll(100.0) == []
    assert comparison.poll(100.0 + WAIT) == [(8, ((0, 0), (1, 0)), False)]
    comparison.add(2, message(8, A), 101.0 + WAIT)  # arrives after the comparison
    assert comparison.poll(200.0) == []


def test_stale_comparison_is_dropped() -> None:
    """One rank reports sync step 4 after all have reported sync step 8."""
    for early, late in ((A, B), (B, A)):
        comparison = Comparison()
        for replica in range(2):
            comparison.add(replica, message(4, early), 0.0)
        for replica, fingerprint in enumerate((A, A, late)):
            comparison.add(replica, message(8, fingerprint), 1.0)
        assert bool(comparison.poll(1.0)) is (late is B)
        comparison.add(2, message(4, A), 2.0)
        assert comparison.poll(50.0) == []


def test_no_outlier_is_named_while_ranks_are_missing() -> None:
    """Two of three replicas differ. The third later identifies the outlier."""
    comparison = Comparison()
    for replica, fingerprint in enumerate((A, B)):
        comparison.add(replica, message(4, fingerprint), 0.0)
    assert comparison.poll(WAIT) == [(4, ((0, 0), (1, 0)), False)]
    for step in (8, 16):
        for replica, fingerprint in enumerate((A, B, A)):
            comparison.add(replica, message(step, fingerprint), 20.0)
    assert comparison.poll(20.0) == [(8, ((1, 0),), True)]


def test_divergence_lasts_until_the_outlier_reports_equal_weights() -> None:
    comparison = Comparison(known=Divergence(4, ((2, 0),), clear=True, within=False))
    comparison.leave(2)
    for replica in range(2):
        comparison.add(replica, message(8, A), 0.0)
    assert comparison.poll(0.0) == []
    for replica in range(3):
        comparison.add(replica, message(12, A), 1.0)
    assert comparison.poll(1.0) == [(12, (), True)]


@pytest.mark.parametrize("peer_has_left", [False, True])
def test_ranks_of_an_outlier_do_not_clear_each_other(peer_has_left: bool) -> None:
    comparison = Comparison(2, ranks=2, known=Divergence(4, ((1, 0), (1, 1)), clear=True, within=False))
    if peer_has_left:
        comparison.leave(0)
    comparison.add(1, {"quorum_id": 1, "step": 8, "ranks": {"0": vars(B), "1": vars(B)}}, 0.0)
    assert comparison.poll(WAIT) == []


@pytest.mark.parametrize(
    ("state", "outliers"),
    [(State.CLEARING, ((2, 0),)), (State.PENDING, ((2, 0),)), (State.PARKED, ()), (State.FAILED, ())],
)
def test_parked_and_failed_replicas_are_not_outliers(state: State, outliers: tuple[RankId, ...]) -> None:
    replicas = (Replica(0, ("a",), 1), Replica(1, ("b",), 1), replace(Replica(2, ("c",), 1), state=state))
    result = divergence.active_divergence(
        RunState(replicas, divergence=Divergence(4, ((2, 0),), clear=True, within=False))
    )
    assert result and result.odd == outliers


def test_second_shard_of_a_known_outlier_does_not_implicate_its_last_peer() -> None:
    comparison = Comparison(ranks=2, known=Divergence(4, ((2, 0),), clear=True, within=False))
    comparison.leave(0)
    for replica, fingerprint in ((1, A), (2, B)):
        shard = vars(replace(fingerprint, whole=False))
        comparison.add(replica, {"quorum_id": 1, "step": 8, "ranks": {"0": shard, "1": shard}}, 0.0)
    assert comparison.poll(0.0) == []


def test_second_diverged_rank_within_a_replica_is_reported() -> None:
    comparison = Comparison(1, ranks=3, known=Divergence(4, ((0, 2),), clear=True, within=True))
    ranks = {str(rank): vars(fingerprint) for rank, fingerprint in enumerate((A, B, C))}
    comparison.add(0, {"quorum_id": 1, "step": 8, "ranks": ranks}, 0.0)
    assert comparison.poll(0.0) == [(8, ((0, 0), (0, 1), (0, 2)), False)]


def test_known_outlier_does_not_implicate_the_last_rank_of_its_replica() -> None:
    comparison = Comparison(1, ranks=3, known=Divergence(4, ((0, 2),), clear=True, within=True))
    comparison.leave(0)
    comparison.add(0, {"quorum_id": 1, "step": 8, "ranks": {"1": vars(A), "2": vars(B)}}, 0.0)
    assert comparison.poll(0.0) == []


def test_equal_fragment_does_not_clear_another() -> None:
    comparison = Comparison(2)
    for step, other in enumerate([A, A, A, B, A, A]):
        for replica, fingerprint in enumerate((A, other)):
            comparison.add(replica, message(step, replace(fingerprint, fragments=2)), 0.0)
        if step == 4:
            assert comparison.state.divergence and comparison.state.divergence.equal_at == 1
    assert comparison.poll(0.0) == [(3, ((0, 0), (1, 0)), False), (5, (), True)]


def test_single_fingerprint_is_not_compared() -> None:
    comparison = Comparison(known=Divergence(2, ((1, 0),), True, False))
    comparison.add(0, message(4, A), 0.0)
    assert comparison.poll(50.0) == []
    assert not comparison.detector._samples  # no memory leak


def test_only_members_of_one_quorum_are_compared() -> None:
    comparison = Comparison()
    for replica, (quorum, fingerprint) in enumerate([(2, A), (3, B), (3, B)]):
        comparison.add(replica, message(8, fingerprint, quorum), 0.0)
    assert comparison.poll(50.0) == []


def test_start_and_end_of_a_divergence_are_reported_once() -> None:
    comparison = Comparison()
    for step, outliers in [(0, A), (4, A), (8, B), (12, B), (16, A), (20, A)]:
        for replica, fingerprint in enumerate((A, A, outliers)):
            comparison.add(replica, message(step, fingerprint), float(step))
    assert comparison.poll(20.0) == [(8, ((2, 0),), True), (16, (), True)]


@pytest.mark.parametrize("seed", range(20))
def test_fingerprint_intervals_limit_overhead_and_align_across_ranks(seed: int) -> None:
    rng = random.Random(seed)
    cost = 10 ** rng.uniform(-5, 0)
    step_seconds = 10 ** rng.uniform(-3, 2)
    period = sampling_interval(cost, step_seconds)
    assert cost / (period * step_seconds) <= MAX_OVERHEAD
    other = sampling_interval(cost * 3, step_seconds)
    assert other % period == 0 and other <= 8 * period


def test_first_two_commits_are_fingerprinted() -> None:
    rhythm = SamplingSchedule()
    for step in (36, 37):
        assert rhythm.due(step, 63.0 + step)
        rhythm.record_cost(0.03)  # with 1 s steps, every 64th
    assert [step for step in range(38, 200) if rhythm.due(step, 100.0 + step - 37)] == [64, 128, 192]


def test_short_run_is_fingerprinted() -> None:
    rhythm = SamplingSchedule()
    checked = []
    for step in range(40):
        if rhythm.due(step, step * 1e-3):
            checked.append(step)
            rhythm.record_cost(1.0 if step == 0 else 1e-3)  # the first one is slow
    assert checked == [0, 1, 2, 4, 8, 16, 32]


def test_unsynced_ranks_are_one_finding_for_all_replicas() -> None:
    first = Divergence(1, ((0, 0), (0, 1)), clear=False, within=True)
    assert first.covers(Divergence(8, ((1, 0), (1, 1)), clear=False, within=True))
    assert not Divergence(1, ((2, 0),), clear=True, within=False).covers(
        Divergence(8, ((1, 0),), clear=True, within=False)
    )


SUGGESTION = "--replicas 1 --nodes-per-replica 4"


def make_controller(tmp_path: Path, replicas: int, on_divergence: str = "note") -> Controller:
    class Wire:
        endpoint = "tcp://127.0.0.1:1"

    paths = RunPaths(tmp_path / "run")
    paths.create()
    spec = RunSpec("run", ReplicaSpec(("true",)), replicas, policy=Policy(on_divergence=on_divergence))
    controller = Controller(paths, spec, LocalLauncher(), Wire(), "s")  # type: ignore[arg-type]
    controller.supervisor.state = RunState(
        tuple(Replica(i, (f"node{i}",), state=State.RUNNING, attempt=1, step=1) for i in range(replicas))
    )
    return controller


def stepped(controller: Controller, replica: int, world: int = 1) -> None:
    agent = AgentRecord(replica, 1, 0, f"node{replica}", 0.0)
    controller.dispatcher._on_report(
        agent, {"type": "stepped", "attempt": 1, "rank": 0, "n": 1, "age": 0.0, "world": world}
    )


def test_replicas_without_torchft_cause_one_warning(tmp_path: Path) -> None:
    controller = make_controller(tmp_path, 4)
    for replica in range(4):
        stepped(controller, replica)
    assert controller.supervisor.state.separate
    assert controller.state_writer.content()["notes"][0].endswith(SUGGESTION)
    controller.recorder.writer.close()
    assert controller.paths.events.read_text().count('"separate"') == 1


@pytest.mark.parametrize(
    ("replicas", "world", "member"),
    [(1, 1, None), (4, 4, None), (4, 1, "replica_0:x")],
    ids=["a single one", "their program joins all ranks itself", "torchft's Manager is there"],
)
def test_no_warning_if_replicas_may_be_syncing(tmp_path: Path, replicas: int, world: int, member: str | None) -> None:
    controller = make_controller(tmp_path, replicas)
    controller.training.progress.of(0).member = member
    stepped(controller, 0, world)
    assert not controller.supervisor.state.separate
    controller.recorder.writer.close()


@pytest.mark.parametrize(
    ("result", "source"),
    [
        ({"loaded": True, "saved": 5.0}, "disk"),
        ({"loaded": None, "saved": 5.0}, None),
        ({"loaded": False, "saved": None}, "none"),
        ({}, None),
    ],
)
def test_restarted_program_reports_its_resume_source(tmp_path: Path, result: dict[str, Any], source: str) -> None:
    controller = make_controller(tmp_path, 1)
    (replica,) = controller.supervisor.state.replicas
    controller.supervisor.state = RunState((replace(replica, attempt=2, ever_joined=True),))
    controller.dispatcher._on_report(
        AgentRecord(0, 1, 0, "node0", 0.0), {"type": "stepped", "attempt": 2, "rank": 0, "n": 1, "world": 1, **result}
    )
    assert controller.supervisor.state.replicas[0].state is State.TRAINING
    controller.recorder.writer.close()
    event = next(event for event in read(controller.paths.events) if event.kind is Kind.PROGRESSED)
    assert event.data.get("source") == source
    assert event.data.get("saved") == result.get("saved")


def test_first_attempt_has_no_resume_source(tmp_path: Path) -> None:
    controller = make_controller(tmp_path, 1)
    controller.dispatcher._on_report(
        AgentRecord(0, 1, 0, "node0", 0.0), {"type": "stepped", "attempt": 1, "rank": 0, "n": 1, "loaded": False}
    )
    controller.recorder.writer.close()
    event = next(event for event in read(controller.paths.events) if event.kind is Kind.PROGRESSED)
    assert "source" not in event.data


def test_separate_warning_appears_in_all_views(tmp_path: Path) -> None:
    history = History(4).at(3.0, Kind.SEPARATE, replicas=4, hosts=4)
    ledger = Ledger(history.events)
    assert SUGGESTION in str(EventFormatter().line(history.events[-1]))
    assert any(SUGGESTION in line for line in report.lines(report.compute(ledger)))
    paths = write_run(tmp_path / "run", history.events)
    run_status = runs.read(paths, history.events[-1].t).status
    assert SUGGESTION in status.note_lines(run_status)[0]
    assert SUGGESTION in status.to_json(run_status, 0.0)["run"]["notes"][0]


def test_quorum_clears_the_separate_warning() -> None:
    history = History(2).at(3.0, Kind.SEPARATE, replicas=2, hosts=2).joins(4.0, 0)
    assert status.from_ledger(Ledger(history.events), 5.0).notes == ()


def send_weights(controller: Controller, replica: int, value: float, step: int = 8) -> None:
    """Sends a fingerprint from this replica."""
    fields = {"quorum_id": 1, "step": step, "ranks": {"0": {"size": 9, "whole": True, "norm": 1.0, "sums": [value]}}}
    controller.dispatcher._on_report(
        AgentRecord(replica, 1, 0, f"node{replica}", 0.0), {"type": "weights", "attempt": 1, "n": 1, **fields}
    )


@pytest.mark.parametrize(
    ("wanted", "values", "then"),
    [
        ("note", [0.0, 0.0, 1.0], "note"),
        ("heal", [0.0, 0.0, 1.0], "heal"),
        ("heal", [0.0, 1.0], "stop"),
        ("stop", [0.0, 1.0], "stop"),
    ],
    ids=["warning only", "the outlier restarts", "no majority", "the run ends"],
)
def test_on_divergence_response(tmp_path: Path, wanted: str, values: list[float], then: str) -> None:
    controller = make_controller(tmp_path, len(values), wanted)
    for replica, value in enumerate(values):
        send_weights(controller, replica, value)
    state = controller.supervisor.state
    assert state.divergence is not None and state.divergence.what == controller.state_writer.content()["notes"][0]
    assert (state.replicas[-1].state is State.BROKEN) is (then == "heal")
    assert (state.stop.startswith(state.divergence.what), state.stop_code) == (
        (True, 93) if then == "stop" else (False, 0)
    )
    assert (state.save is not None) is ((wanted, then) == ("heal", "stop"))
    controller.recorder.writer.close()
    events = list(read(controller.paths.events))
    assert [event.data["then"] for event in events if event.kind is Kind.WEIGHTS] == [then]


def responses(controller: Controller) -> list[str]:
    controller.recorder.writer.close()
    return [event.data["then"] for event in read(controller.paths.events) if event.kind is Kind.WEIGHTS]


def change_replica(controller: Controller, number: int, **changes: Any) -> None:
    state = controller.supervisor.state
    controller.supervisor.state = state.with_replica(replace(state.replicas[number], **changes))


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("values", [(0.0, 1.0), (0.0, 0.0, 1.0)])
def test_ranks_that_differ_alike_in_all_replicas_are_not_stopped(tmp_path: Path, replicas: int, values) -> None:
    controller = make_controller(tmp_path, replicas, Policy().on_divergence)
    ranks = {str(rank): vars(replace(A, sums=(value,))) for rank, value in enumerate(values)}
    for replica in range(replicas):
        change_replica(controller, replica, ranks_per_host=len(values))
    for step in (8, 16):
        for replica in range(replicas):
            controller.failures.divergence.add(replica, {"quorum_id": 1, "step": step, "ranks": ranks}, 0.0)
    assert responses(controller) == ["note"]


def test_stored_run_whose_replicas_have_always_differed_is_not_stopped(tmp_path: Path) -> None:
    earlier = History(2).at(5.0, Kind.WEIGHTS, **weights_event([[0, 0], [1, 0]], clear=False))
    controller = make_controller(tmp_path, 2, Policy().on_divergence)
    differed = divergence.has_tolerated_differences(Ledger(earlier.events).state)
    controller.supervisor.state = replace(controller.supervisor.state, differed_earlier=differed)
    for replica, value in enumerate([0.0, 1.0]):
        send_weights(controller, replica, value)
    assert responses(controller) == ["note"]


@pytest.mark.parametrize(
    ("committed", "third", "expected"),
    [(None, None, ["stop"]), (8, 0.0, ["wait", "heal"]), (8, 2.0, ["wait", "stop"])],
    ids=["it is starting", "it makes a majority", "it differs too"],
)
def test_only_a_member_of_the_quorum_is_awaited(tmp_path: Path, committed, third, expected) -> None:
    controller = make_controller(tmp_path, 3, "heal")
    change_replica(controller, 2, committed=committed)
    for replica, value in enumerate([0.0, 1.0]):
        send_weights(controller, replica, value)
    controller.failures.divergence.check(math.inf)
    if third is not None:
        for replica, value in enumerate([0.0, 1.0, third]):
            send_weights(controller, replica, value, step=16)
    assert responses(controller) == expected


def test_outlier_that_diverges_again_is_healed_again_but_not_for_its_old_weights(tmp_path: Path) -> None:
    controller = make_controller(tmp_path, 3, "heal")
    send_weights(controller, 2, 1.0, step=9)
    for replica, value in enumerate([0.0, 0.0, 1.0]):
        send_weights(controller, replica, value)
    send_weights(controller, 2, 1.0, step=10)
    change_replica(controller, 2, state=State.RUNNING, failure=None)
    for step in (9, 10, 16):
        for replica in range(2):
            send_weights(controller, replica, 0.0, step)
    assert controller.supervisor.state.replicas[2].state is State.RUNNING
    send_weights(controller, 2, 1.0, step=16)
    assert responses(controller) == ["heal", "heal"]


@pytest.mark.parametrize(("values", "then"), [([1.0, 0.0, 0.0], "stop"), ([0.0, 0.0, 1.0], "note")])
def test_outlier_after_the_training_fails_the_run_if_it_writes_the_result(tmp_path: Path, values, then: str) -> None:
    controller = make_controller(tmp_path, 3, "heal")
    controller.supervisor.state = replace(controller.supervisor.state, uses_torchft=True, first_done=1.0)
    for replica, value in enumerate(values):
        send_weights(controller, replica, value)
    assert responses(controller) == [then]


def test_retention_spares_the_last_checkpoint_with_equal_weights(tmp_path: Path) -> None:
    controller = make_controller(tmp_path, 2, "heal")
    controller.checkpoints._keep_saves = 1
    catalog = controller.checkpoints.catalog

    def save(step: int) -> None:
        file = tmp_path / f"step-{step}.bin"
        file.touch()
        data = {"path": str(file), "files": [str(file)], "complete": True, "shared": True, "sync_steps": step}
        controller.supervisor.record(Kind.CHECKPOINT_ENDED, 0, id=str(step), attempt=1, step=step, **data)

    def kept_after_comparison(step: int, other_value: float) -> list[str]:
        send_weights(controller, 0, 0.0, step)
        send_weights(controller, 1, other_value, step)
        asyncio.run(catalog.close())
        return sorted(file.stem for file in tmp_path.glob("*.bin"))

    for step in (1, 2, 3, 4):
        save(step)
    assert kept_after_comparison(2, 0.0) == ["step-2", "step-4"]
    assert kept_after_comparison(4, 0.0) == ["step-4"]
    save(5)
    assert kept_after_comparison(6, 1.0) == ["step-4", "step-5"]
    assert last_save(controller.paths.root).step == 4
    controller.recorder.writer.close()


@pytest.mark.parametrize("ended", [(0,), (0, 1), (0, 2), (0, 1, 2)])
@pytest.mark.parametrize("state", [State.DONE, State.PENDING])
def test_healthy_replica_is_not_blamed_when_the_majority_leaves(tmp_path: Path, ended, state: State) -> None:
    """Replica 0 exits without its last fingerprint, which leaves one healthy replica and the outlier to compare."""
    controller = make_controller(tmp_path, 3)
    for replica, value in enumerate([0.0, 0.0, 1.0]):
        send_weights(controller, replica, value)
    send_weights(controller, 1, 2.0, step=16)
    send_weights(controller, 2, 3.0, step=16)
    before = controller.supervisor.state
    replicas = tuple(replace(r, state=state) if r.id in ended else r for r in before.replicas)
    controller.supervisor.state = replace(before, replicas=replicas)
    controller.failures.divergence.check(math.inf)
    assert controller.supervisor.state.divergence == before.divergence
    assert before.divergence.what.startswith("replica 2 on node2 has weights that diverged from the majority")
    controller.recorder.writer.close()


def test_divergence_remains_when_the_outlier_has_finished(tmp_path: Path) -> None:
    """Its diverged model may be the one that was written."""
    controller = make_controller(tmp_path, 3)
    for replica, value in enumerate([0.0, 0.0, 1.0]):
        send_weights(controller, replica, value)
    before = controller.supervisor.state
    finished = replace(before.replicas[2], state=State.DONE)
    controller.supervisor.state = replace(before, replicas=(*before.replicas[:2], finished))
    for replica in range(2):
        send_weights(controller, replica, 2.0, step=16)
    controller.failures.divergence.check(math.inf)
    assert controller.failures.divergence.equal_at == 16
    assert controller.supervisor.state.divergence.odd == ((2, 0),)
    controller.recorder.writer.close()


def test_second_outlier_is_reported_without_a_majority(tmp_path: Path) -> None:
    controller = make_controller(tmp_path, 3)
    for step, values in [(8, [0.0, 0.0, 1.0]), (16, [2.0, 3.0, 4.0])]:
        for replica, value in enumerate(values):
            send_weights(controller, replica, value, step)
    assert controller.supervisor.state.divergence.odd == ((0, 0), (1, 0), (2, 0))
    controller.recorder.writer.close()


def weights_event(outliers: list[list[int]], step: int = 8, **more: object) -> dict[str, object]:
    what = "replica 1 on node2 has weights that diverged from the majority at sync step 8"
    return {
        "step": step,
        "odd": outliers,
        "clear": True,
        "within": False,
        "equal_at": 4,
        "what": what,
        "then": "note",
    } | more


def test_divergence_is_an_incident_until_weights_are_equal() -> None:
    history = History(3).at(5.0, Kind.WEIGHTS, **weights_event([[1, 0]]))
    text = "\n".join(report.lines(report.compute(Ledger(history.events))))
    assert "weights diverged  unresolved\n      replica 1 on node2 has weights that diverged from the majority" in text
    assert report.to_json(report.compute(Ledger(history.events)))["incidents"][0]["replica"] is None
    history.at(9.0, Kind.WEIGHTS, **weights_event([], 16, what="all weights are equal again at sync step 16"))
    (incident,) = Ledger(history.events).incidents.all
    assert incident.outcome == "healed"
    assert any("equal again at sync step 16" in line for line in report.lines(report.compute(Ledger(history.events))))
    assert status.from_ledger(Ledger(history.events), 10.0).notes == ()


def test_restarted_outlier_is_one_incident() -> None:
    history = (
        History(3)
        .launch(0.1, 1)
        .ranks(0.5, 1)
        .progressed(2.0, 1)
        .at(5.0, Kind.WEIGHTS, **weights_event([[1, 0]], then="heal"))
    )
    history.killed(5.0, 1, what="its weights are not those of its peers", signal=None, parted=True)
    (incident,) = Ledger(history.events).incidents.all
    assert (incident.label, incident.cause) == ("1-0", "other weights")


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (
            Divergence(8, ((2, 0), (2, 1)), True, False, 4),
            "replica 2 on c and d has weights that diverged from the majority at sync step 8",
        ),
        (
            Divergence(8, ((2, 1),), True, True),
            "rank 1 of replica 2 on d has weights that diverged from the majority at sync step 8",
        ),
        (
            Divergence(8, ((0, 0), (0, 1), (1, 0), (1, 1)), False, False),
            "replica 0 on a and replica 1 on b have different",
        ),
        (
            Divergence(8, ((0, 0), (0, 1)), False, True),
            "ranks 0 and 1 of replica 0 on a have different weights at sync step 8:",
        ),
    ],
)
def test_message_names_ranks_and_nodes(result: Divergence, expected: str) -> None:
    state = RunState((Replica(0, ("a",), 2), Replica(1, ("b",), 2), Replica(2, ("c", "d"), 1)))
    what = divergence.describe(state, result)
    assert what.startswith(expected)
    assert ("last equal at sync step 4" in what) is (result.equal_at == 4)


def test_another_outlier_opens_no_new_incident() -> None:
    history = (
        History(3)
        .at(5.0, Kind.WEIGHTS, **weights_event([[1, 0]]))
        .at(7.0, Kind.WEIGHTS, **weights_event([[1, 0], [2, 0]], 16))
    )
    assert len(Ledger(history.events).incidents.all) == 1
