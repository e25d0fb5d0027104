"""`titan --mode per-step`: the constant global batch, and healing during the peers' passes."""

import pytest
import replicas
import step_workers as workers
from step_runs import events, train
from titan_workers import assert_same_weights

from slurm_ft.errors import EXIT_USAGE

PER_STEP = ("--mode", "per-step", "--fault_tolerance.gather_s", "120")


def trained(run):
    return {(event["step"], str(event["labels"])) for event in events(run, "batch")}


def test_a_constant_batch_survives_nan_a_lost_replica_and_a_resume_with_fewer(start_run, in_fork):
    options = (*PER_STEP, "--constant-batch", "--steps", "6")
    reference = start_run(3)
    run = start_run(3, heartbeat_timeout_ms=replicas.EXPIRY_MS)
    assert train(reference, [{}] * 3, *options) == [0] * 3, reference.log(0)
    options += ("--checkpoint.enable", "--checkpoint.interval", "4")
    assert train(run, [{6: "kill"}, {2: "nan", 6: "kill"}, {4: "kill"}], *options) == [-9] * 3, run.log(0)
    run.replicas = 1
    assert train(run, [{}], *options) == [0], run.log(0)
    assert {event["step"] for event in events(run, "pass", attempt=4)} == {5, 6}
    assert trained(run) == trained(reference) and len(trained(run)) == 18
    in_fork(assert_same_weights, run.folder / "weights.0.0", reference.folder / "weights.0.0", 2e-6)
    assert dict(replicas.losses(run.agent.events, 0)) == pytest.approx(dict(replicas.losses(reference.agent.events, 2)))
    assert [(event["replica"], event["step"]) for event in events(run, "nonfinite")] == [(1, 2)]


def test_one_job_of_a_shared_run_trains_the_whole_batch_without_replica_0(start_run, in_fork):
    options = ("--mode", "per-step", "--steps", "3", "--fault_tolerance.gather_s", "3600")  # for its own job only
    reference = start_run(4)
    assert train(reference, [{}] * 4, *options, "--constant-batch") == [0] * 4, reference.log(0)
    run = start_run(4)
    run.environment |= {"SLURM_FT_JOBS": "4", "SLURM_FT_CONSTANT_BATCH": "1"}
    assert run.join(run.start(workers.titan, {}, *options, replica=2)) == [0], run.log(2)
    assert trained(run) == trained(reference) and len(trained(run)) == 12
    in_fork(assert_same_weights, run.folder / "weights.2.0", reference.folder / "weights.0.0", 2e-6)
    (warning,) = events(run, "warning", key="idle_jobs")
    assert "3 replicas train no faster than 2" in warning["text"]
    assert events(run, "checkpoint", final=True, ended=True)


def test_the_ranks_of_a_shared_run_refuse_diloco(start_run):
    run = start_run(1)
    run.environment |= {"SLURM_FT_JOBS": "2", "SLURM_FT_CONSTANT_BATCH": "1"}
    assert train(run, [{}], "--steps", "3") == [EXIT_USAGE]
    assert "--varying-batch" in run.log(0)


def test_a_batch_that_is_never_finite_costs_one_update_and_blames_no_node(start_run):
    run = start_run(2)
    assert train(run, [{(1, 1): "nan"}] * 2, *PER_STEP, "--constant-batch", "--steps", "3") == [0, 0], run.log(0)
    first, second, third = (event["value"] for event in events(run, "digest", replica=0))
    assert first == second != third
    assert events(run, "data_mode", skipped_step=2) and not events(run, "nonfinite")


@pytest.mark.parametrize("batch", [(), ("--constant-batch",)], ids=["own", "constant"])
def test_accumulated_gradients_cross_replicas_once_per_step(start_run, in_fork, batch):
    run = start_run(2)
    options = (*PER_STEP, *batch, "--steps=3", "--batch-size=1", "--training.global_batch_size=6")
    for replica in range(2):
        run.start(workers.titan_with_traffic, *options, replica=replica)
    assert run.join() == [0, 0], run.log(0)
    assert len(events(run, "batch", replica=0, step=3)) == 3
    if batch:  # otherwise one call runs all passes
        assert len(events(run, "pass", replica=0, step=3)) >= 3
    first, *later = (sum(e["size"] for e in events(run, "averaged", replica=0, sync_step=n)) for n in range(3))
    assert first and later == [first, first]
    assert {event["in_pass"] for event in events(run, "averaged", sync_step=0)} == {False}  # in a new quorum
    assert {event["in_pass"] for event in events(run, "averaged", sync_step=2)} == {True}
    in_fork(assert_same_weights, run.folder / "weights.0.0", run.folder / "weights.1.0")


def test_overlap_changes_no_weight_if_the_replicas_use_different_layers(start_run, in_fork):
    # Replica 0 first uses the layer in one pass of each step, so its second gradient of step 4 comes as a surprise.
    skipped = [{(2, 1), (3, 1), (5, 0), (5, 1), (6, 0), (6, 1)}, {(6, 0), (6, 1)}]
    options = (*PER_STEP, "--constant-batch", "--steps=7", "--batch-size=1", "--training.global_batch_size=4")
    run, reference = start_run(2), start_run(2)
    for each in (run, reference):
        for replica in range(2):
            each.start(workers.titan_with_an_optional_layer, skipped[replica], each is run, *options, replica=replica)
        assert each.join() == [0, 0], each.log(0)
    assert not events(reference, "commit", committed=False)
    assert len(events(run, "commit", committed=False, replica=1)) == 1
    for replica in range(2):
        in_fork(assert_same_weights, run.folder / f"weights.{replica}.0", reference.folder / "weights.0.0")


def test_a_replica_heals_during_the_passes_of_its_peers(start_run, in_fork):
    run = start_run(3, min_replicas=2)
    options = ("--mode", "per-step", "--steps", "4")
    for replica in range(2):
        run.start(workers.titan_donor, 3, *options, "--fault_tolerance.gather_s", "0", replica=replica)
    run.agent.wait(lambda event: event["type"] == "held", count=2)
    run.start(workers.titan_joiner, 3, *options, replica=2)
    run.agent.wait(lambda event: event["type"] == "pass" and event["step"] == 3, count=2)
    (run.folder / "computed").touch()
    assert run.join() == [0] * 3, run.log(0) + run.log(2)
    assert [(event["step"], event["warm_up"]) for event in events(run, "pass", replica=2)] == [(1, True), (4, False)]
    assert not events(run, "commit", committed=False)
    [received] = events(run, "received")
    [transfer] = events(run, "transfer")
    assert received["calls"] == 2, "the donor's pass must not change the buffers that it serves"
    assert received["in_quorum"] < transfer["bytes"] / 2, "the rest was prefetched"
    in_fork(assert_same_weights, run.folder / "weights.0.0", run.folder / "weights.2.0")


def test_bfloat16_trains_on_a_cpu(start_run):
    run = start_run(1)
    assert train(run, [{}], *PER_STEP, "--steps", "1", "--training.mixed_precision_param=bfloat16") == [0], run.log(0)
