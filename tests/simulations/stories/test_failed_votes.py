"""Sync steps that keep failing without a network error do not hold the job."""

import pytest

pytest.importorskip("torchft")

from slurm_ft.core import failed_votes
from slurm_ft.core.events import Kind
from tests.simulations.virtual.faults import Strike
from tests.simulations.virtual.replicas.search import Plan, play
from tests.simulations.virtual.replicas.training import HANG_AFTER, OUTAGE_TIMEOUT, Script


def run(*strikes, loop="torchft", steps=20, step_seconds=0.5, **options):
    script = Script(loop=loop, steps=steps, step_seconds=step_seconds, peers_write=True, **options)
    return play(1, Plan(script, list(strikes)))


def last_line(training):
    return training.cluster.events(Kind.RUN_ENDED)[0].data["why"]


@pytest.mark.parametrize(("loop", "nodes"), [("torchft", 1), ("diloco", 1), ("optimizer", 2)])
def test_replica_whose_own_error_fails_the_votes_is_restarted(loop, nodes):
    training = run(loop=loop, nodes=nodes, own_errors=((1, 1),), min_replicas=3)
    (failure,) = training.cluster.events(Kind.RANK_FAILED)
    assert (failure.replica, training.code) == (1, 0)
    assert "out of memory" in failure.data["what"]
    assert HANG_AFTER <= failure.data["age"] < HANG_AFTER + 5


def test_replicas_that_all_have_an_error_do_not_restart_at_once():
    training = run(own_errors=((0, 1), (1, 1), (2, 1)), min_replicas=3)
    assert (training.cluster.attempts(), training.code) == ([2, 2, 2], 0)
    assert not training.cluster.events(Kind.COMMIT, attempt=2, step=0, committed=True)


def test_error_that_no_restart_cures_ends_the_run():
    errors = tuple((replica, attempt) for replica in range(2) for attempt in range(1, 20))
    training = run(replicas=2, min_replicas=2, own_errors=errors, reports_failed_steps=True)
    assert training.code != 0
    assert training.disk[training.folder_of(3)].step == 3


def test_failed_votes_without_a_known_cause_are_a_deadlock(monkeypatch):
    monkeypatch.setattr(failed_votes, "is_own", lambda error: False)
    training = run(replicas=1, own_errors=((0, 1),), save_every=3, steps=4, step_seconds=5.0)
    assert training.cluster.events(Kind.RANK_FAILED, hung=True)


@pytest.mark.parametrize("reports_failed_steps", [False, True])
def test_run_below_the_minimum_of_its_script_pauses_saves_and_is_requeued(reports_failed_steps):
    loss = Strike("kill node", "begins step 15", host="node1")
    training = run(loss, replicas=2, min_replica_size=2, steps=100, reports_failed_steps=reports_failed_steps)
    (saved,) = training.cluster.events(Kind.SAVE_ENDED, complete=True)
    assert (training.code, saved.data["step"] >= 13) == (75, True)
    assert saved.t - training.cluster.events(Kind.PARKED)[0].t < OUTAGE_TIMEOUT + 5
    assert not training.cluster.events(Kind.RANK_FAILED)


def test_minimum_above_the_number_of_replicas_ends_the_run():
    training = run(replicas=2, min_replica_size=3)
    assert training.code == 93
    assert "min_replica_size is 3" in last_line(training)
