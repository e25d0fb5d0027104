"""Rollbacks under faults. tests/simulations/virtual/replicas/rollbacks.py checks each story."""

import pytest

pytest.importorskip("torchft")

from slurm_ft.core.events import Kind
from slurm_ft.errors import EXIT_PERMANENT
from tests.simulations.virtual.faults import Strike
from tests.simulations.virtual.replicas.search import Plan, play
from tests.simulations.virtual.replicas.training import Script, replicating, with_policy


def run(*strikes, **script):
    script = {"replicas": 2, "steps": 16, "step_seconds": 0.8, "save_every": 3, **script}
    return play(1, Plan(Script(rolls_back=True, uses_steps=True, **script), list(strikes)))


def rollbacks(training):
    return [event.data for event in training.cluster.all_events(Kind.ROLLED_BACK)]


def test_a_poisoned_step_is_skipped_at_no_cost_to_the_restart_budget():
    training = run(poisoned=8)
    [rollback] = rollbacks(training)
    assert (training.code, rollback["step"], rollback["first"]) == (0, 6, 8)
    assert training.rollbacks.loss_of(training.model) == 1.0
    assert not any(replica.restarts or replica.failures for replica in training.cluster.state().replicas)


@pytest.mark.parametrize("fault", ["kill controller", "freeze node", "cut"])
def test_a_request_takes_effect_once_although_a_fault_follows_it(fault):
    training = run(Strike("rollback", "begins step 8"), Strike(fault, skips=6, host="node1", seconds=15.0))
    assert training.faults.injected == ["rollback", fault]
    assert (training.code, len(rollbacks(training))) == (0, 1)


def test_a_request_during_the_final_save_is_left_to_the_next_start():
    training = run(Strike("rollback", "writes the final model"), steps=5, write_seconds=2.0)
    assert (training.code, rollbacks(training)) == (0, [])
    assert training.faults.injected == ["rollback"]


@pytest.mark.parametrize(("limit", "code"), [(-1, 0), (0, EXIT_PERMANENT)])
def test_without_rollbacks_a_rise_is_only_reported_or_ends_the_run(monkeypatch, limit, code):
    with_policy(monkeypatch, max_rollbacks=limit)
    with replicating(1, Script(2, steps=16, step_seconds=0.8, rolls_back=True, poisoned=8)) as training:
        assert training.cluster.ended() == code
        assert training.cluster.state().loss_rise.first == 8
        assert training.disk and not rollbacks(training)


def test_a_rise_that_is_found_during_the_final_save_fails_the_run():
    assert run(poisoned=13, write_seconds=5.0, save_every=0).code == EXIT_PERMANENT
