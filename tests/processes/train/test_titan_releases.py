"""What differs between the releases of torchtitan: fields, logs, and checkpoints of a part of the model."""

import itertools
import os
import re
import shutil

import pytest
import replicas
import titan_workers as workers
from titan_runs import train

needs_0_4 = pytest.mark.skipif(not workers.HAS_ENGINE, reason="needs torchtitan 0.4")
needs_0_5 = pytest.mark.skipif(not workers.HAS_PRECISION, reason="needs torchtitan 0.5")


def _earlier_options_work():
    from torchtitan.observability.metrics import TensorBoardLogger, WandBLogger

    def configured(options):
        return workers._config("--config", "llama3_8b_tiny", *options.split(), replicas=2)

    stock = configured("")
    assert (stock.profiler.trace.freq, stock.metrics.loggers) == (100, [TensorBoardLogger.Config()])
    assert configured("--profiler.enable_profiling --metrics.enable_tensorboard").profiler == stock.profiler

    config = configured(
        "--profiler.profile_freq 7 --profiler.no-enable-profiling --metrics.no-enable-tensorboard "
        "--metrics.enable_wandb --profiler.memory_snapshot_freq=5 --profiler.enable_memory_snapshot "
        "--training.mixed_precision_param float32 --precision.reduce_dtype bfloat16"
    )
    assert (config.profiler.trace, config.profiler.memory_snapshot.freq) == (None, 5)
    assert config.metrics.loggers == [WandBLogger.Config()]
    assert (config.precision.param_dtype, config.precision.reduce_dtype) == ("float32", "bfloat16")
    assert configured("--profiler.profiler_warmup 9").profiler.trace.warmup == 9
    assert configured("--profiler.memory_snapshot_freq 5").profiler == stock.profiler


@needs_0_5
def test_the_options_of_earlier_releases_are_translated(in_fork):
    in_fork(_earlier_options_work)


def offloaded_moments():
    config = workers.llama()
    config.optim.optimizer.optimizers[0].moment_cpu_offload_fraction = 0.5
    return config


def globally_balanced():
    from torchtitan.components.data.balancing import GlobalBalancer

    config = workers.llama()
    config.dataloader.balancer = GlobalBalancer.Config()
    return config


@needs_0_5
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (f"--config {__name__}:offloaded_moments", "moment_cpu_offload_fraction"),
        (f"--config {__name__}:globally_balanced", "use LocalBalancer"),
        ("--model.max_context_length 64", "use --seq-len"),
    ],
)
def test_what_replicas_cannot_use_is_refused(in_fork, arguments, message):
    in_fork(workers.refused, arguments, message)


def _own_data_replaces_a_balancing_loader(folder):
    from slurm_ft.train import notices
    from slurm_ft.train.titan.own_data.loader import FileLoader

    warnings = {}
    notices.forward_warnings(warnings.__setitem__)
    for name in ("train", "val"):
        (folder / f"{name}.jsonl").write_text('{"text": "words"}\n')
    config = workers._config("--config", f"{__name__}:globally_balanced", "--dataset-path", str(folder), replicas=2)
    assert isinstance(config.dataloader, FileLoader.Config)
    assert [file.name for file in config.dataloader.data_files()] == ["train.jsonl"]
    assert "ignores dataloader.balancer" in warnings["packing_extras"]


@needs_0_5
def test_own_data_keeps_its_splits_if_the_config_has_a_balancer(in_fork, tmp_path):
    in_fork(_own_data_replaces_a_balancing_loader, tmp_path)


def _lora_gets_the_attention_for_cpus():
    from slurm_ft.train.patches.titan.v0_5.attention import MaskedAttention

    model = workers._config("--config", "llama3_debugmodel_lora", "--seq-len", "16").model
    assert {type(layer.attention.inner_attention) for layer in model.layers} == {MaskedAttention.Config}


@needs_0_4
def test_the_stock_recipe_for_lora_runs_on_a_cpu(in_fork):
    in_fork(_lora_gets_the_attention_for_cpus)


def _export_finds_the_moved_attention():
    from slurm_ft.train.patches.titan.v0_5 import attention
    from slurm_ft.train.titan.description import PYTHON, ConfigPickle

    for package, writer in itertools.product(("v0_4", "engine"), (PYTHON, "3.9")):
        stored = f"cslurm_ft.train.patches.titan.{package}.attention\nMaskedAttention\n.".encode()
        assert ConfigPickle(stored, {"Python": writer}).load() is attention.MaskedAttention


@needs_0_4
def test_a_model_that_an_earlier_release_has_described_can_be_rebuilt(in_fork):
    in_fork(_export_finds_the_moved_attention)


def _another_release_is_named(folder):
    from slurm_ft.train import notices
    from slurm_ft.train.patches.versions import find_version
    from slurm_ft.train.titan import description
    from slurm_ft.train.titan.description import ConfigPickle

    warnings = {}
    notices.forward_warnings(warnings.__setitem__)
    for version in (find_version("torchtitan"), "0.2.2"):
        assert "other_torchtitan" not in warnings
        described = description.Description({}, ConfigPickle(b"", {"torchtitan": version}), "float32")
        (folder / description.FILE).write_bytes(described.to_bytes())
        description.warn_of_other_torchtitan(str(folder))
    assert "`pip install torchtitan==0.2.2`" in warnings["other_torchtitan"]


def test_a_resume_with_another_release_gets_a_warning(in_fork, tmp_path):
    in_fork(_another_release_is_named, tmp_path)


def _flops_per_token(folder):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    curves = EventAccumulator(str(folder)).Reload()
    pairs = zip(curves.Scalars("tflops"), curves.Scalars("throughput(tps)"), strict=True)
    return {flops.step: 1e12 * flops.value / tokens.value for flops, tokens in pairs}


@needs_0_5
def test_the_logged_flops_are_those_of_plain_torchtitan(start_run):
    options = ("--training.steps", "4", "--metrics.enable_tensorboard", "--metrics.log_freq", "2")
    options += ("--training.global_batch_size", "4")
    reference = start_run(1)
    run = start_run(1)
    reference.start(workers.plain, "llama", *options, replica=0)
    assert reference.join() == [0], reference.log(0)
    train(run, "llama", "--mode", "per-step", *options)
    [folder] = (reference.folder / "tb").iterdir()
    expected = _flops_per_token(folder)
    assert list(expected) == [1, 2, 4]
    assert _flops_per_token(run.folder / "titan/tb/replica_0") == pytest.approx(expected, rel=1e-4)


def lora():
    """Its checkpoints have only the adapters. The other weights are those of $BASE."""
    from torchtitan.components.checkpointer import CheckpointManager
    from torchtitan.config import CallableFunction
    from torchtitan.config.transform import LoRATransform, apply_transforms

    transform = LoRATransform(rank=2, alpha=4.0, target_modules=["wo"])
    config = apply_transforms(workers.llama(), [transform])
    if base := os.environ.get("BASE"):
        kinds = CallableFunction.Config(fn=transform.param_checkpoint_type)
        config.checkpointer = CheckpointManager.Config(
            initial_load_path=base, interval=2, model_param_checkpoint_type_map=kinds
        )
    return config


def _assert_base_is_kept(trained, base):
    import torch

    trained = torch.load(trained)
    for name, weight in torch.load(base).items():
        assert torch.equal(trained[name], weight), name
    assert any(weight.any() for name, weight in trained.items() if "lora_b" in name)


@needs_0_5
def test_a_checkpoint_without_the_frozen_weights_resumes_with_them(start_run, in_fork):
    base = start_run(1)
    run = start_run(1, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    train(base, "llama", "--mode", "per-step", "--steps", "2", "--seed", "5")
    run.environment["BASE"] = str(base.folder / "titan/final/step-2")
    arguments = (f"{__name__}:lora", "--mode", "per-step", "--steps", "4")
    train(run, *arguments)
    undisturbed = (run.folder / "weights.0.0").rename(run.folder / "undisturbed")
    in_fork(_assert_base_is_kept, undisturbed, base.folder / "weights.0.0")

    for options in ((), ("--checkpoint.load_step", "2")):  # by its step, and by its path
        (run.folder / "titan/finished.json").unlink()
        shutil.rmtree(run.folder / "titan/checkpoint/step-4")
        train(run, *arguments, *options)
        assert "resumed from the checkpoint of step 2" in run.log(0)
        in_fork(workers.assert_same_weights, run.folder / "weights.0.0", undisturbed)


def _assert_frozen_weights_are_equal(trained, initial):
    import torch

    trained = torch.load(trained)
    for name, weight in torch.load(initial).items():
        assert torch.equal(trained[name], weight) != ("lora_" in name), name


@needs_0_5
def test_local_sgd_leaves_frozen_weights_as_they_are(start_run, in_fork):
    """They have 16 bits, in which the mean of three equal values is rounded."""
    arguments = (f"{__name__}:lora", "--mode", "local-sgd", "--sync-steps", "2", "--precision.param_dtype", "bfloat16")
    alone = start_run(1)
    run = start_run(3, min_replicas=3)
    train(alone, *arguments, "--steps", "2")
    train(run, *arguments, "--steps", "4")
    in_fork(_assert_frozen_weights_are_equal, run.folder / "weights.0.0", alone.folder / "weights.0.0")
    in_fork(workers.assert_same_weights, run.folder / "weights.0.0", run.folder / "weights.2.0")


def _export_keeps_marked_weights(folder):
    import torch
    from safetensors.torch import load_file

    from slurm_ft.train.titan import export
    from slurm_ft.train.titan.description import Description

    build = Description.build

    def build_with_a_precise_norm(described):
        model, adapter = build(described)
        model.norm._preserve_dtype_params = ["weight"]
        return model, adapter

    Description.build = build_with_a_precise_norm
    export.export(folder / "titan/final/step-1", folder / "model", "bfloat16")
    tensors = {name: tensor for file in folder.glob("model/*.safetensors") for name, tensor in load_file(file).items()}
    assert tensors.pop("model.norm.weight").dtype == torch.float32
    assert {tensor.dtype for tensor in tensors.values()} == {torch.bfloat16}


@needs_0_5
def test_an_export_keeps_the_precision_that_a_module_asks_for(start_run, in_fork):
    run = start_run(1)
    train(run, "llama", "--steps", "1")
    in_fork(_export_keeps_marked_weights, run.folder)


@needs_0_5
def test_an_export_that_torchtitan_will_refuse_is_refused_before_the_training(start_run):
    run = start_run(1)
    run.start(workers.titan, None, f"{__name__}:lora", "--checkpoint.last_save_in_hf", replica=0)
    assert run.join() != [0]
    assert re.search("last_save_in_hf does not support models with frozen", run.log(0))
    assert not [event for event in run.agent.events if event["type"] == "batch"]
