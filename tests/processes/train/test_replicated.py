"""Two replicas of two ranks train one model, over a real Lighthouse, with processes that really die."""

from __future__ import annotations

import pytest
import replicas
import replicated_workers as workers
from replicas import trained

KINDS = pytest.mark.parametrize("kind", ["ddp", "fsdp"])


@KINDS
def test_four_ranks_match_a_single_process(start_run, kind):
    run = start_run(2, min_replicas=2)
    ranks = [rank for replica in range(2) for rank in run.start(workers.train, kind, 8, replica=replica, ranks=2)]
    reports = trained(run, ranks)
    assert len({event["digest"] for event in reports}) == 1, reports
    assert max(event["apart"] for event in reports) < 1e-5, reports


@KINDS
def test_initial_weights_come_from_one_replica(start_run, kind):
    """Each rank takes them from the same replica: torchft's `init_sync` has rank 1 take another's than rank 0."""
    run = start_run(2, min_replicas=2)
    work = (workers.train, kind, 4, (1, 2))
    ranks = [rank for replica in range(2) for rank in run.start(*work, replica=replica, ranks=2)]
    reports = trained(run, ranks)
    assert len({event["digest"] for event in reports}) == 1, reports


@KINDS
def test_killed_replica_heals_in_all_ranks(start_run, kind):
    run = start_run(2, heartbeat_timeout_ms=replicas.EXPIRY_MS)
    survivors = run.start(workers.train, kind, 30, (0, 0), 0, 20, replica=0, ranks=2)
    victims = run.start(workers.train, kind, 30, (0, 0), 5, 0, replica=1, ranks=2)
    run.agent.wait(lambda event: event["type"] == "dying")
    for victim in victims:  # as the agent does
        victim.kill()
        victim.join()
    again = run.start(workers.train, kind, 30, (0, 3), 0, 20, replica=1, ranks=2)
    reports = trained(run, survivors + again)
    assert len({event["digest"] for event in reports}) == 1, reports
    assert [event["heals"] for event in reports if event["attempt"] == 3] == [1, 1]


@KINDS
def test_resume_from_a_checkpoint_is_exact(start_run, tmp_path, kind):
    run = start_run(1, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    for load in (False, True):
        reports = trained(run, run.start(workers.checkpoint, kind, str(tmp_path / "checkpoint"), load, replica=0))
    assert len({event["digest"] for event in reports}) == 1 and len(run.processes) == 2


def test_step_skipped_by_grad_scaler_is_counted(start_run):
    run = start_run(1)
    trained(run, run.start(workers.scaled, replica=0))


def test_setups_that_would_diverge_are_rejected(in_fork):
    in_fork(workers.refusals)


def test_small_tensors_are_reduced_together(in_fork):
    in_fork(workers.bundled)


@pytest.mark.parametrize(
    "program", ["misuse", "second_iterator", "bad_data", "incomplete_checkpoints", "sampler_positions"]
)
def test_single_replica(start_run, tmp_path, program):
    run = start_run(1)
    trained(run, run.start(getattr(workers, program), tmp_path, replica=0))


@KINDS
def test_each_gradient_is_sent_once_and_during_the_backward_pass(start_run, kind):
    run = start_run(1)
    trained(run, run.start(workers.overlap, kind, replica=0, ranks=2))


def test_different_learning_rates_are_an_error(start_run):
    run = start_run(2, min_replicas=2)
    ranks = [run.start(workers.own_learning_rate, replica=replica)[0] for replica in range(2)]
    assert run.join(ranks[1:]) == [1]
    assert 'register the scheduler with `optimizer.extra["schedule"]' in run.log(1)
    [mistake] = run.agent.wait(lambda event: event["type"] == "mistake")
    assert "the learning rate" in mistake["what"]


def test_heal_carries_values_of_any_type(start_run):
    run = start_run(2, heartbeat_timeout_ms=replicas.EXPIRY_MS)
    survivor = run.start(workers.foreign_types, replica=0)
    (victim,) = run.start(workers.foreign_types, 3, replica=1)
    victim.join()
    reports = trained(run, survivor + run.start(workers.foreign_types, replica=1))
    assert len({event["digest"] for event in reports}) == 1, reports


@pytest.mark.parametrize(("seed", "moves_frozen"), [(0, False), (1, True)])
def test_heal_moves_frozen_weights_only_if_they_differ(start_run, seed, moves_frozen):
    run = start_run(2, min_replicas=2, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    survivors = run.start(workers.adapters, 0, replica=0, ranks=2)
    run.join(run.start(workers.adapters, 0, 3, replica=1, ranks=2))
    reports = trained(run, survivors + run.start(workers.adapters, seed, replica=1, ranks=2))
    assert len({event["digest"] for event in reports}) == 1, reports
    moved = sum(event["bytes"] for event in run.agent.events if event["type"] == "transfer")
    assert moved > 1e6 if moves_frozen else moved == 4 * 2 * 256 * 4


@pytest.mark.parametrize(("seed", "warns"), [(0, False), (1, True)])
def test_late_replica_0_warns_if_it_had_other_initial_weights(start_run, seed, warns):
    run = start_run(2)
    work = (workers.train, "ddp", 12, (seed, 0), 0, 4)
    early = run.start(*work, replica=1)
    run.agent.wait(lambda event: event["type"] == "commit")
    assert run.join(early + run.start(*work, replica=0)) == [0, 0]
    assert ("load them in every replica" in run.log(0)) is warns


def wait_for_commit(run, **fields):
    run.agent.wait(lambda event: event.items() >= {"type": "commit", "committed": True, **fields}.items())


@pytest.mark.parametrize("was_present", [False, True])
def test_restarted_replica_0_warns_only_if_the_training_began_without_it(start_run, was_present):
    run = start_run(2, heartbeat_timeout_ms=replicas.EXPIRY_MS)
    endless = 10**6
    started = {}
    for replica in (0, 1) if was_present else (1, 0):
        (started[replica],) = run.start(workers.train, "ddp", endless, (1, 0), 0, endless, replica=replica)
        wait_for_commit(run, replica=replica)
    started[0].kill()
    started[0].join()
    before = run.log(0)
    run.start(workers.train, "ddp", endless, (2, 0), 0, endless, replica=0)
    wait_for_commit(run, attempt=3)
    assert ("load them in every replica" in run.log(0).removeprefix(before)) is not was_present


def test_nan_in_an_unused_initial_weight_does_not_block_the_first_step(start_run):
    run = start_run(2, min_replicas=2)
    assert run.join([run.start(workers.unused_nan, replica=replica)[0] for replica in range(2)]) == [0, 0]
