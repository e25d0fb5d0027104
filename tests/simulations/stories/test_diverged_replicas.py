"""The default response to replicas whose weights differ. The witness of each rank checks its weights after a heal."""

import pytest

pytest.importorskip("torchft")

from slurm_ft.core.events import Kind
from slurm_ft.observe import metrics, report
from slurm_ft.observe.ledger import Ledger
from slurm_ft.run_folder.event_log import read
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.runtime import managers
from tests.simulations.virtual.cluster import seed_offset
from tests.simulations.virtual.invariants import replica_of
from tests.simulations.virtual.kernel import this_process
from tests.simulations.virtual.replicas.loops import LOOPS
from tests.simulations.virtual.replicas.search import Plan, comparing_weights, plan_of, play
from tests.simulations.virtual.replicas.training import Corruption, Script, replicating, with_policy

DRIFT = 5e-5


def script_with(*corruptions, **options):
    options = {"steps": 20, "step_seconds": 0.5, "min_replicas": 2, **options}
    return Script(compares_weights=True, corruptions=corruptions, **options)


def offsets(training):
    """Returns by how much the last attempt of each replica is off."""
    return {attempt.replica: attempt.witnesses[0].offset for attempt in training.judge.attempts.values()}


def report_of(cluster):
    return report.compute(Ledger(list(read(cluster.paths.events))))


def finishes(script):
    """Returns the training and its report."""
    with replicating(1, script) as training:
        assert training.cluster.ended(600.0) == 0
        training.judge.check_end(0)
        return training, report_of(training.cluster)


@pytest.mark.parametrize("seed", range(200, 204))
def test_faults_are_no_divergence(seed):
    play(seed, comparing_weights(plan_of(seed + seed_offset())))


def test_fragments_may_share_an_outer_optimizer():
    assert play(1, Plan(script_with(loop="diloco", fragments=2, replicas=2, steps=4), [])).code == 0


@pytest.mark.parametrize("loop", ["optimizer", "titan-diloco"])
def test_outlier_heals_from_the_majority(loop):
    training, result = finishes(script_with(Corruption(0, 6, 1.0), loop=loop, save_every=6))
    assert [event.data["odd"] for event in training.cluster.events(Kind.WEIGHTS)] == [[[0, 0]], []]
    assert training.cluster.attempts() == [2, 1, 1]
    assert offsets(training) == {0: 0.0, 1: 0.0, 2: 0.0}
    assert not result.out_of_sync
    assert [event.data["step"] for event in training.cluster.events(Kind.CHECKPOINT_ENDED, overwritten=True)] == [6]


@pytest.mark.parametrize(("loop", "nodes"), [*((loop, 1) for loop in LOOPS), ("optimizer", 2)])
def test_drift_is_resynchronized_without_a_failure(loop, nodes):
    script = script_with(Corruption(1, 6, DRIFT), loop=loop, replicas=2, nodes=nodes, min_replicas=1, steps=16)
    training, result = finishes(script)
    assert offsets(training) == {0: 0.0, 1: 0.0}
    assert training.cluster.attempts() == [1, 1]
    assert not training.cluster.events(Kind.WEIGHTS)
    assert not result.incidents


def test_drift_that_returns_at_once_costs_no_second_heal():
    training = play(1, Plan(script_with(Corruption(1, 6, DRIFT), Corruption(1, 12, DRIFT), replicas=2), []))
    assert offsets(training) == {0: 0.0, 1: DRIFT}


@pytest.mark.parametrize("loop", ["optimizer", "diloco"])
def test_without_a_majority_both_states_are_saved_and_none_is_resumed(loop, monkeypatch):
    saved = {}

    def write_own_state(folder):
        saved[replica_of(this_process())] = this_process().witness.offset

    monkeypatch.setattr(managers, "write_own_state", write_own_state)
    monkeypatch.setattr("slurm_ft.train.recovery.pending_checkpoint.flush_checkpoint", lambda path: None)
    with replicating(1, script_with(Corruption(0, 6, 1.0), replicas=2, save_every=3, loop=loop)) as training:
        cluster = training.cluster
        assert cluster.ended() == 93
        assert saved == {0: 1.0, 1: 0.0}
        assert last_save(cluster.paths.root).step == 3
        assert [each.step for each in report_of(cluster).checkpoints.values()] == [3]


def test_divergence_in_the_last_steps_fails_the_run():
    with replicating(1, script_with(Corruption(0, 7, 1.0), steps=8, replicas=2)) as training:
        assert training.cluster.ended() == 93
        assert last_save(training.cluster.paths.root) is None


def test_noted_divergence_is_never_healthy_and_still_resumes(monkeypatch):
    with_policy(monkeypatch, on_divergence="note")
    with replicating(1, script_with(Corruption(1, 3, 1.0), steps=8, replicas=2)) as training:
        cluster = training.cluster
        assert cluster.ended() == 0
        result = report_of(cluster)
        assert result.has_diverged
        assert "different weights" in result.end_reason
        assert not metrics.is_healthy(result.status, None, result.has_diverged)
        cluster.resubmit()
        assert cluster.ended() == 0
        assert cluster.events(Kind.RUN_STARTED, differed=True)
