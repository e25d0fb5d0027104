"""A non-finite gradient in one replica of a torchft script, DiLoCo, LocalSGD or `titan` does not reach the others."""

import pytest
import step_workers as workers
from step_runs import events, train
from titan_workers import assert_same_weights


@pytest.mark.parametrize("kind", ["diloco", "local_sgd"])
def test_the_healthy_replica_keeps_its_interval_and_the_other_recovers(start_run, kind):
    alone = start_run(1)
    run = start_run(2)
    alone.start(workers.intervals, kind, 1, (), replica=0)
    for replica, bad_steps in enumerate([(), (3,)]):
        run.start(workers.intervals, kind, 2, bad_steps, replica=replica)
    assert run.join() == [0, 0], run.log(0) + run.log(1)
    alone.join()
    [expected] = events(alone, "synced", step=4)
    assert [event["weights"] for event in events(run, "synced", step=4)] == [expected["weights"]] * 2
    assert [event["replica"] for event in events(run, "nonfinite")] == [1]
    assert not events(run, "commit", committed=False)


@pytest.mark.parametrize("kind", ["diloco", "local_sgd"])
def test_a_training_that_stays_nonfinite_fails(start_run, kind):
    run = start_run(1)
    run.start(workers.intervals, kind, 1, range(13), replica=0)
    assert run.join() == [1] and "FloatingPointError" in run.log(0), run.log(0)


@pytest.mark.parametrize(
    ("bad_passes", "scaled", "weight", "reports"),
    [([2], False, -12, [(1, 2)]), ([2, 3], False, -11.5, [(1, 2)]), ([2], True, -11, [])],
    ids=["transient", "bad-batch", "overflow"],
)
def test_plain_torchft_rejects_the_step_in_all_replicas(start_run, bad_passes, scaled, weight, reports):
    run = start_run(2, min_replicas=2)
    for replica, own in enumerate([[], bad_passes]):
        run.start(workers.plain_torchft, 2, own, scaled, replica=replica)
    assert run.join() == [0, 0], run.log(0) + run.log(1)
    results = run.agent.wait(lambda event: event["type"] == "trained", count=2)
    assert [(event["weight"], event["passes"]) for event in results] == [(weight, 12 + len(reports))] * 2
    assert [(event["replica"], event["step"]) for event in events(run, "nonfinite")] == reports


def test_plain_torchft_that_stays_nonfinite_fails(start_run):
    run = start_run(1)
    run.start(workers.plain_torchft, 1, range(100), replica=0)
    assert run.join() == [1] and "FloatingPointError" in run.log(0), run.log(0)


@pytest.mark.parametrize(
    ("mode", "ranks", "faults", "reports"),
    [("per-step", 2, {2: "nan"}, [(1, 2)]), ("diloco", 1, {2: "nan", 3: "weights"}, [(0, 2), (0, 4)])],
)
def test_titan_names_the_rank_and_ends_with_one_finite_model(start_run, in_fork, mode, ranks, faults, reports):
    run = start_run(2, min_replicas=2)
    options = ("--mode", mode, "--sync-steps", "2", "--steps", str(reports[-1][1] + 1))
    assert train(run, [{}, faults], *options, ranks=ranks) == [0, 0] * ranks, run.log(0) + run.log(1)
    assert [(event["rank"], event["step"]) for event in events(run, "nonfinite", replica=1)] == reports
    assert not events(run, "nonfinite", replica=0)
    in_fork(assert_same_weights, run.folder / "weights.0.0", run.folder / "weights.1.0")


@pytest.mark.parametrize(
    "mode",
    [
        "per-step",
        pytest.param("per-step --constant-batch", marks=pytest.mark.long),
        pytest.param("diloco", marks=pytest.mark.long),
    ],
)
def test_titan_drops_a_finite_gradient_only_if_its_norm_overflows(start_run, in_fork, mode):
    run = start_run(2, min_replicas=2)
    options = ("--mode", *mode.split(), "--sync-steps", "2", "--steps", "4")
    assert train(run, [{}, {2: 1e17, 3: 1e25}], *options) == [0, 0], run.log(0) + run.log(1)
    assert [(event["replica"], event["step"]) for event in events(run, "nonfinite")] == [(1, 3)]
    in_fork(assert_same_weights, run.folder / "weights.0.0", run.folder / "weights.1.0")
