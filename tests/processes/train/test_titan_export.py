"""A save of `titan` starts a run with another parallelism, and its export computes the logits of the trained model."""

import importlib.util
import json
import shutil

import export_workers as workers
import pytest
import replicas
import titan_workers
from titan_runs import INTERLEAVED, TENSOR, batches

from slurm_ft.core.spec import ReplicaSpec, RunSpec

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("transformers"), reason="needs transformers")
long = pytest.mark.long
STREAMING = ("--sync-steps", "2", "--fragments", "2", "--lr", "0.01")
HYBRID = ("--parallelism.data_parallel_replicate_degree", "2")
WHOLE_STATE = ("--checkpoint.no-initial-load-model-only",)
NEW_DATA = ("--checkpoint.exclude_from_loading", "dataloader")
SAVE = "titan/saves/step-2"


@pytest.fixture
def model(tmp_path):
    return tmp_path / "model"


@pytest.fixture
def train(start_run, model):
    def run_titan(start, ranks, *options, config="export_workers:llama", save_at=2, run=None, error=""):
        run = run or start_run(1, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
        run.environment["MODEL"] = str(model)
        initial = ("--checkpoint.enable", "--checkpoint.initial_load_path", str(start)) if start else ()
        arguments = (save_at, config, "--steps", "3", *STREAMING, *initial, *options)
        codes = run.join(run.start(workers.titan, *arguments, replica=0, ranks=ranks))
        code = 0
        if error:
            code = 93 if "does not fit" in error else 2
        assert codes == [code] * ranks and error in run.log(0), run.log(0)
        return run

    return run_titan


def test_life_of_a_tied_model(train, in_fork, model):
    in_fork(workers.make_model, model, True)
    first = train(model, 3)
    save = first.folder / SAVE
    in_fork(workers.assert_bad_saves_are_refused, first.folder, save)
    second = train(save, 2, *TENSOR, *WHOLE_STATE, *NEW_DATA, save_at=3)
    in_fork(workers.assert_loaded, first.folder, second.folder, True)
    in_fork(workers.assert_export_survives_deletion, second.folder / "titan/saves/step-3", second.folder, model)


def test_the_metadata_of_a_distributed_checkpoint_is_parsed_once(in_fork, tmp_path):
    in_fork(workers.assert_metadata_is_parsed_once, tmp_path)


def test_export_after_an_upgrade_works_or_names_the_versions(in_fork):
    in_fork(workers.assert_other_versions_work_or_are_named)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model_type": "gpt2"}, "gpt2, not llama"),
        ({"attention_bias": True}, "does not support attention_bias"),
        ({"rope_scaling": {"type": "linear"}}, "only Llama 3's rope_scaling"),
        ({}, "has no 'num_hidden_layers'"),
        ({"num_hidden_layers": 1, "intermediate_size": 8, "vocab_size": 8}, "has no weights"),
    ],
)
def test_models_that_torchtitan_cannot_reproduce_are_refused(in_fork, tmp_path, changes, message):
    settings = {"model_type": "llama", "hidden_size": 8, "num_attention_heads": 2}
    (tmp_path / "config.json").write_text(json.dumps(settings | changes))
    in_fork(titan_workers.refused, f"--config {tmp_path}", message)


@long
@pytest.mark.parametrize(
    ("writer", "reader", "error_if_released"),
    [
        pytest.param((3,), (2, *INTERLEAVED), "", id="fsdp-to-pp"),
        pytest.param((2, *TENSOR), (1,), "", id="tp-to-one"),
        pytest.param((4, *TENSOR), (3,), "did not record", id="fsdp+tp-to-fsdp"),
        pytest.param((2, *INTERLEAVED), (4, *TENSOR), None, id="pp-to-fsdp+tp"),
        pytest.param((4, *HYBRID), (1,), "", id="hsdp-to-one"),
    ],
)
def test_any_parallelism(train, in_fork, model, writer, reader, error_if_released):
    in_fork(workers.make_model, model, False)
    first = train(model, *writer)
    save = first.folder / SAVE
    in_fork(workers.assert_export, save, first.folder, "llama", model)
    second = train(save, *reader, *WHOLE_STATE, *NEW_DATA)
    in_fork(workers.assert_loaded, first.folder, second.folder, True)
    if error_if_released is None:
        return
    in_fork(workers.make_released, save)
    third = train(save, 1, error=error_if_released)
    if not error_if_released:
        in_fork(workers.assert_loaded, first.folder, third.folder, False)


@long
def test_experts_change_their_parallelism(train, in_fork):
    first = train(None, 4, config="titan_workers:expert_parallel")
    second = train(first.folder / SAVE, 1, *WHOLE_STATE, *NEW_DATA, config="titan_workers:moe")
    in_fork(workers.assert_loaded, first.folder, second.folder, True)


@long
@pytest.mark.parametrize(("config", "tolerance"), [("qwen", 1e-4), ("qwen_moe", 0.02)])  # experts compute in bfloat16
def test_export_of_qwen(train, in_fork, model, config, tolerance):
    run = train(None, 2, "--steps", "2", config=f"export_workers:{config}")
    in_fork(workers.assert_export, run.folder / SAVE, run.folder, config, model, tolerance)


@long
def test_a_new_run_continues_the_data_and_outlives_its_origin(train, in_fork, model):
    in_fork(workers.make_model, model, True)
    first = train(model, 1)
    in_fork(workers.assert_logits, model, first.folder, "loaded", "llama", model)
    save = first.folder / SAVE
    second = train(save, 1, *WHOLE_STATE, save_at=3)
    assert batches(second, 0) == batches(first, 0)[2:]
    in_fork(workers.assert_export, second.folder / "titan/checkpoint/step-3", second.folder, "llama", model)
    train(save, 2, *WHOLE_STATE, error="does not fit 2 data-parallel ranks")
    train(first.folder, 1, error="is not a complete checkpoint")
    shutil.rmtree(save)
    train(save, 1, error="there is no folder")
    train(save, 1, "--steps", "4", "--checkpoint.last_save_in_hf", save_at=4, run=second)
    in_fork(workers.assert_logits, second.folder / "titan/checkpoint/step-4", second.folder, "saved", "llama", model)


@long
@pytest.mark.parametrize(("is_tied", "fragments"), [(False, "2"), (True, "1")])
def test_export_of_an_earlier_release(train, in_fork, model, is_tied, fragments):
    """Those releases put a tied weight into two fragments, so it had an agreed value only with one fragment."""
    in_fork(workers.make_model, model, is_tied)
    first = train(model, 1, "--fragments", fragments, "--steps", "2")
    save = first.folder / SAVE
    in_fork(workers.make_released, save)
    command = "titan", "--config", str(model), "--seq-len", "16"
    spec = RunSpec(name="released", replica=ReplicaSpec(command=command))
    (first.folder / "run.json").write_text(json.dumps(spec.to_json()))
    in_fork(workers.assert_export, save, first.folder, "llama", model)
