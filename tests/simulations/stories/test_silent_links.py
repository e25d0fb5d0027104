"""Links fail under the default timeouts, with the real code of the ranks. The judge limits each stall."""

import pytest

pytest.importorskip("torchft")

from slurm_ft.core import link_blame
from slurm_ft.core.events import Kind
from tests.simulations.virtual.faults import Strike
from tests.simulations.virtual.replicas.search import FOR_GOOD, Plan, plan_of, play
from tests.simulations.virtual.replicas.training import Script


def run(host, *later, kind="link-silent", seconds=FOR_GOOD, **options):
    strike = Strike(kind, "has the quorum of step 5", host=host, seconds=seconds)
    script = Script(default_timeouts=True, min_replicas=2, step_seconds=1.5, peers_write=True, **options)
    training = play(1, Plan(script, [strike, *later]))
    assert training.code == 0
    return training


def blamed(training):
    return [event.data["host"] for event in training.cluster.events(Kind.RANK_FAILED)]


@pytest.mark.parametrize(
    ("loop", "replicas", "host", "is_gloo"),
    [("optimizer", 3, "node2", True), ("titan-diloco", 3, "node1", False), ("titan", 5, "node0", False)],
)
def test_the_others_commit_again_within_two_minutes(loop, replicas, host, is_gloo):
    training = run(host, loop=loop, replicas=replicas, is_gloo=is_gloo)
    assert blamed(training) == [host]
    assert 60 < max(training.judge.stalls()) < 120


@pytest.mark.usefixtures("exact_seed")
def test_three_replicas_meet_again_after_only_two_have_finished_an_all_reduce():
    script = Script(default_timeouts=True, min_replicas=2, steps=9, step_seconds=2.2, is_gloo=False)
    training = play(1, Plan(script, [Strike("link-silent", "votes on step 6", host="node2", seconds=FOR_GOOD)]))
    assert any(note.data.get("regroup") for note in training.cluster.events(Kind.NOTE))
    assert blamed(training) == ["node2"]


def test_the_test_of_a_pair_ends_when_one_side_has_an_error():
    training = run("node2", kind="link-error")
    assert blamed(training) == ["node2"]
    assert max(training.judge.stalls()) < 20


@pytest.mark.usefixtures("exact_seed")
def test_the_only_donor_saves_when_its_link_fails_during_a_heal():
    training = play(868_111_961, plan_of(868_111_961))
    errors = [event.data["error"] for event in training.cluster.events(Kind.TORCHFT_ERROR, 0)]
    assert "PeerRefused: sync step 1 has failed in the donor" in errors
    assert training.code == 75
    assert [event.replica for event in training.cluster.events(Kind.CHECKPOINT_ENDED, complete=True)] == [1]


def test_a_link_that_returns_during_the_tests_is_not_blamed():
    assert not blamed(run("node2", seconds=80))


def test_replicas_that_are_slow_to_connect_are_not_blamed():
    training = run("node2", seconds=70, connect_seconds=20)
    assert not blamed(training)
    assert not any("keep failing" in note.data["text"] for note in training.cluster.events(Kind.NOTE))


def test_a_node_that_keeps_failing_stays_out_until_the_run_needs_it(monkeypatch):
    monkeypatch.setattr(link_blame, "RETRY_DELAYS", {0: 0.0, 1: 1.0})
    loss = Strike("kill node", "begins step 70", host="node1")
    training = run("node2", loss, seconds=200, steps=73)
    assert blamed(training) == ["node2", "node2"]
    _, rejoin, *_ = [seconds for seconds in training.judge.stalls() if seconds > 20]
    assert rejoin < 40
    _, returned = training.cluster.events(Kind.HOST_RETURNED, host="node2")
    assert returned.t > training.cluster.events(Kind.COMMIT, 1)[-1].t
