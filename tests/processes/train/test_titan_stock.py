"""Stock torchtitan configs with replicas, judged by their weights and data."""

import functools

import numpy
import pytest
import replicas
import titan_workers as workers
from titan_runs import INTERLEAVED, PIPELINE, TENSOR, batches, only_0_3, train

PER_STEP = ("--mode", "per-step")
DILOCO = ("--sync-steps", "2")
CHECKPOINTS = ("--checkpoint.enable", "--checkpoint.interval", "3")
ACCUMULATE = ("--training.global_batch_size", "8", "--training.steps", "4")
HALFWAY_CHECKPOINT = ("--checkpoint.enable", "--checkpoint.interval", "2")


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    """Returns the finished run of plain torchtitan with the given arguments. Tests share it."""

    @functools.cache
    def reference(*arguments):
        run = replicas.Run(tmp_path_factory.mktemp("plain"), 1)
        try:
            run.start(workers.plain, *arguments, replica=0, ranks=2)
            assert run.join() == [0, 0], run.log(0)
        finally:
            run.close()
        return run

    return reference


@pytest.mark.parametrize(
    ("config", "plain_options"),
    [pytest.param("llama", HALFWAY_CHECKPOINT, id="llama"), pytest.param("moe", (), id="moe", marks=pytest.mark.long)],
)
def test_per_step_with_a_kill_gives_the_model_of_plain_torchtitan(start_run, in_fork, plain, config, plain_options):
    reference = plain(config, *ACCUMULATE, *plain_options)
    run = start_run(2, min_replicas=2, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    train(run, config, *PER_STEP, *ACCUMULATE, *CHECKPOINTS, kill_at=3)
    assert {event["threaded"] for event in run.agent.events if event["type"] == "digest"} == {False}
    assert batches(run, 1) == batches(reference, 0, rank=1)
    in_fork(workers.assert_same_weights, run.folder / "weights.0.0", run.folder / "weights.1.0")
    # A new quorum accumulates before it reduces, which rounds differently.
    weights = run.folder / "weights.0.0", reference.folder / "weights.plain.0"
    in_fork(workers.assert_same_weights, *weights, 1e-6, 1e-8)  # only single elements may be that far off


@pytest.mark.parametrize(
    ("ranks", "arguments"),
    [
        pytest.param(2, ("llama", *DILOCO, *TENSOR), id="tp"),
        pytest.param(2, ("validated", *PER_STEP, *PIPELINE), id="pp-per-step", marks=pytest.mark.long),
        pytest.param(
            2, ("validated", "--sync-steps", "4", "--fragments", "2", *INTERLEAVED), id="interleaved-fragments"
        ),
        pytest.param(2, ("expert_parallel", *PER_STEP), id="ep-per-step", marks=pytest.mark.long),
    ],
)
def test_replicas_end_equal_after_a_kill_and_repeat_no_data(start_run, in_fork, ranks, arguments):
    run = start_run(2, min_replicas=2, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    train(run, *arguments, "--steps", "5", ranks=ranks, kill_at=3)
    for rank in range(ranks):
        in_fork(workers.assert_same_weights, run.folder / f"weights.0.{rank}", run.folder / f"weights.1.{rank}")
    # The step that a restarted DiLoCo replica takes before it heals is discarded.
    later = [e["labels"] for e in run.agent.events if e["type"] == "batch" and e["attempt"] == 3 and e["step"] > 1]
    assert later and not any(batch in later for batch in batches(run, 0) + batches(run, 1, attempt=2))


def test_torchtitan_checkpoints_resume_diloco_exactly(start_run, in_fork):
    """With one replica, because a checkpoint holds the inner optimizer of its writer only."""
    arguments = ("llama", *DILOCO, *CHECKPOINTS, "--checkpoint.async_mode", "async")
    run = start_run(1, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    train(run, *arguments)
    folder = run.folder / "titan" / "checkpoint"
    assert sorted(path.name for path in folder.iterdir()) == ["step-4", "step-6"]
    (run.folder / "weights.0.0").rename(run.folder / "undisturbed")
    (run.folder / "titan" / "finished.json").unlink()
    train(run, *arguments)  # step-6 holds the model only
    assert batches(run, 0, attempt=2) == batches(run, 0, attempt=1)[4:]
    in_fork(workers.assert_same_weights, run.folder / "weights.0.0", run.folder / "undisturbed")


def test_a_rollback_and_a_data_reset_take_effect_once(start_run):
    arguments = ("llama", *DILOCO, "--checkpoint.enable", "--checkpoint.interval", "2")
    run = start_run(1, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    train(run, *arguments, "--steps", "8")
    (run.folder / "titan" / "finished.json").unlink()
    (run.folder / "titan/final/step-8").mkdir(parents=True)  # the model of a run without --checkpoint.enable
    train(run, *arguments, "--checkpoint.load_step", "2", "--checkpoint.exclude_from_loading", "dataloader", kill_at=5)
    assert [event["step"] for event in run.agent.events if event["type"] == "batch"][8:] == [3, 4, 5, 6]
    assert batches(run, 0)[8:] == batches(run, 0)[:4]
    abandoned = run.folder.glob("titan/checkpoint/abandoned-*/*")
    assert sorted(path.name for path in abandoned) == ["step-4", "step-6", "step-8"]
    assert [path.name for path in run.folder.glob("titan/final/abandoned-*/*")] == ["step-8"]


@pytest.mark.parametrize(
    "first_job", [("--steps", "2"), ("--steps", "4", *HALFWAY_CHECKPOINT)], ids=["save", "distributed"]
)
def test_a_data_reset_keeps_the_token_count(start_run, first_job):
    run = start_run(1, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    train(run, "llama", *DILOCO, *first_job, "--batch-size", "1")
    reset = ("--checkpoint.load_step", "2", "--checkpoint.exclude_from_loading", "dataloader")
    train(run, "llama", *DILOCO, *first_job, *reset, "--batch-size", "2", "--steps", "6")
    count = [event for event in run.agent.events if event["type"] == "batches"][-1]
    assert count["tokens"] == count["planned_tokens"] == (2 * 1 + 4 * 2) * numpy.size(batches(run, 0)[0])


def test_a_healed_replica_does_not_count_its_donors_work_again(start_run, in_fork):
    """It ends as if it had stayed away. Three replicas, because the mean of two equal updates hides the duplicate."""
    arguments = ("llama", *DILOCO, "--steps", "4")
    healed = start_run(3, min_replicas=3, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    absent = start_run(3, min_replicas=2, heartbeat_timeout_ms=replicas.EXPIRY_MS)
    train(healed, *arguments, kill_at=3)
    for replica, kill_at in enumerate([None, None, 3]):
        absent.start(workers.titan, kill_at, *arguments, "--fault_tolerance.gather_s", "120", replica=replica)
    assert absent.join() == [0, 0, -9], absent.log(0)
    in_fork(workers.assert_same_weights, healed.folder / "weights.2.0", absent.folder / "weights.0.0", 1e-6)


def test_replicas_continue_a_checkpoint_of_plain_torchtitan(start_run, in_fork, plain):
    reference = plain("llama", *ACCUMULATE, *HALFWAY_CHECKPOINT)
    run = start_run(2, min_replicas=2)
    initial = ("--checkpoint.initial_load_path", str(reference.folder / "checkpoint" / "step-2"))
    train(run, "llama", *PER_STEP, *ACCUMULATE, *CHECKPOINTS, *initial, "--checkpoint.no-initial-load-model-only")
    assert batches(run, 1) == batches(reference, 0, rank=1)[4:]  # each step has two
    in_fork(workers.assert_same_weights, run.folder / "weights.1.0", reference.folder / "weights.plain.0", 1e-6)


def test_diloco_starts_from_an_exported_model(start_run, in_fork):
    """Without --checkpoint.enable, which torchtitan needs for that."""
    first = start_run(1)
    second = start_run(2, min_replicas=2, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    train(first, "llama", "--steps", "2", "--checkpoint.last_save_in_hf")
    initial = ("--checkpoint.initial_load_path", str(first.folder / "titan" / "final" / "step-2"))
    options = ("--steps", "4", "--seed", "2", "--lr", "1e-12", *DILOCO, "--checkpoint.initial_load_in_hf")
    train(second, "llama", *options, *initial, kill_at=1)
    in_fork(workers.assert_same_weights, second.folder / "weights.1.0", first.folder / "weights.0.0", 1e-8)


def test_final_model_is_written_although_the_state_does_not_fit(in_fork, tmp_path):
    in_fork(workers.assert_model_is_exported_without_room_for_the_state, tmp_path)


def test_another_replica_writes_the_final_model_when_the_writer_dies(start_run, in_fork):
    run = start_run(2, min_replicas=2)
    run.start(workers.titan_killed_while_exporting, "llama", "--steps", "3", replica=0)
    run.start(workers.titan, None, "llama", "--steps", "3", replica=1)
    assert run.join() == [-9, 0], run.log(0) + run.log(1)
    in_fork(workers.assert_final_model, run.folder / "titan" / "final" / "step-3", run.folder / "weights.1.0")


@pytest.mark.parametrize(
    "mode", [pytest.param(PER_STEP, marks=pytest.mark.long), ("--sync-steps", "50")], ids=["per-step", "diloco"]
)
def test_the_end_of_the_data_leaves_a_final_model(start_run, in_fork, tmp_path, mode):
    run = start_run(2, min_replicas=2)
    finite = ("--dataloader.dataset", "c4_validation", "--dataloader.no-infinite")
    if workers.HAS_ENGINE:  # its own loader cannot shard data that ends
        text = tmp_path / "text.jsonl"
        text.write_text("".join(f'{{"text": "This is line {number}."}}\n' for number in range(400)))
        finite = ("--dataset-path", str(text), "--dataloader.no-repeat")
    train(run, "llama", *mode, *finite, "--batch-size", "16", "--steps", "100")
    [final] = (run.folder / "titan" / "final").iterdir()
    assert final.name == f"step-{len(batches(run, 0))}"
    assert "the dataset ended" in run.log(0) and "the dataset ended" in run.log(1)
    in_fork(workers.assert_final_model, final, run.folder / "weights.1.0")


@pytest.mark.parametrize("mode", [PER_STEP, pytest.param(DILOCO, marks=pytest.mark.long)], ids=["per-step", "diloco"])
def test_survivors_train_the_data_of_a_lost_replica(start_run, mode):
    run = start_run(3, min_replicas=2, heartbeat_timeout_ms=replicas.EXPIRY_MS)
    arguments = ("numbered", *mode, "--steps", "1000", "--fault_tolerance.gather_s", "120")
    for replica, kill_at in enumerate([None, None, 3]):
        run.start(workers.titan, kill_at, *arguments, replica=replica)
    assert run.join() == [0, 0, -9], run.log(0)
    events = [event for event in run.agent.events if event["type"] == "batch"]
    last_tries = {(event["replica"], event["step"]): event["labels"] for event in events}
    assert sorted(numpy.max(labels) for labels in last_tries.values()) == list(range(workers.NUMBERED_BATCHES))
    count = [event for event in run.agent.events if event["type"] == "batches"][-1]
    assert (count["trained"], count["skipped"], count["taken_over"]) == (workers.NUMBERED_BATCHES, 0, 3)
    assert count["tokens"] == count["planned_tokens"] == sum(map(numpy.size, last_tries.values()))


@pytest.mark.parametrize("steps", [pytest.param("4", marks=pytest.mark.long), "6"], ids=["final", "periodic"])
def test_a_state_with_nan_on_one_rank_is_not_saved(start_run, steps):
    run = start_run(1)
    options = ("llama", *PER_STEP, "--steps", steps, "--checkpoint.enable", "--checkpoint.interval", "2")
    run.start(workers.titan_with_nan, 4, *options, replica=0, ranks=2)
    assert run.join() == [1, 1], run.log(0)
    assert [path.name for path in run.folder.glob("titan/*/step-*")] == ["step-2"]


@pytest.mark.parametrize(
    "kind", ["map", "streaming", *(pytest.param(kind, marks=only_0_3) for kind in ("workers", "interleaved"))]
)
def test_stock_loaders_resume_at_the_next_batch(in_fork, tmp_path, kind):
    in_fork(workers.loaders_resume, tmp_path, kind)


def test_every_changed_field_of_a_stock_config_is_logged(in_fork):
    in_fork(workers.stock_fields_hold)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--parallelism.tensor_parallel_degree 4", r"tensor_parallel_degree=4\) does not fit 2 ranks"),
        (
            "--training.global_batch_size 8",
            "256 is not a multiple of 192" if workers.HAS_ENGINE else "8 is not a multiple of 6",
        ),
        ("--parallelism.pipeline_parallel_degree 2 --parallelism.pipeline_parallel_schedule Fast", "Fast"),
        (
            f"--config titan_workers:validated {' '.join(PIPELINE)} --parallelism.pipeline_parallel_schedule DualPipeV",
            "cannot validate",
        ),
        ("--constant-batch", "needs replicas that synchronize in every step"),
        ("--config learning_workers:without_its_package", "package that is missing: torchao"),
        ("--fault_tolerance.outer_momentum 1.5", "outer momentum 1.5 is out of range"),
        ("--fragments 3", "--sync-steps 10 is not a multiple of --fragments 3"),
    ],
)
def test_configs_that_cannot_run_are_refused(in_fork, arguments, message):
    in_fork(workers.refused, arguments, message)


def test_validation_on_all_data_gets_a_warning_with_several_ranks(in_fork):
    in_fork(workers.warns_of_uneven_validation)


def test_options_reach_the_config(in_fork):
    in_fork(workers.options_reach_the_config)


@pytest.mark.skipif(not workers.HAS_ENGINE, reason="torchtitan 0.3 parses these options itself")
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--training.stepz 4", "did you mean steps"),
        ("--training.steps", "needs a value"),
        ("--training.steps many", "not a valid int"),
        ("--checkpoint.interval 0", "at least 1"),
        ("--validator.enable", "no section validator"),
        ("--parallelism.expert_parallel_degree 2", "model is built from this field"),
        ("--config titan_workers:llama --seq-len 64", "`seq_len` parameter"),
        ("--dataloader.no-repeat", "needs dataloader.repeat"),
    ],
)
def test_options_that_torchtitan_0_4_cannot_take_are_refused(in_fork, arguments, message):
    in_fork(workers.refused, arguments, message)
