"""Small stock torchtitan configs, and ranks that train them and report what they did. See replicas.py."""

import dataclasses
import os
import re
import signal
import sys
from pathlib import Path

import train_workers
from train_workers import send


def llama():
    from slurm_ft.train import config_registry

    config = config_registry.llama3_8b_tiny()
    config.training.mixed_precision_param, config.activation_checkpoint = "float32", None
    config.training.seq_len, config.training.local_batch_size, config.training.steps = 16, 2, 6
    config.loss.num_chunks, config.validator.steps, config.lr_scheduler.warmup_steps = 2, 1, 2
    config.profiler.enable_profiling = config.metrics.enable_tensorboard = False
    config.debug.seed, config.metrics.log_freq = 1, 1
    return config


def moe():
    from torchtitan.models.deepseek_v3 import model_registry

    from slurm_ft.train.config_registry import for_cpu

    config = dataclasses.replace(llama(), model_spec=model_registry("debugmodel"))
    config.model_spec.model.layers = config.model_spec.model.layers[1:2]
    return for_cpu(config)


def _observe(name, kill_at=None):
    """Report each batch, and leave the last weights in the run folder."""
    import torch
    from torchtitan.trainer import Trainer

    from slurm_ft.train.titan.state import model_state

    generate, close = Trainer.batch_generator, Trainer.close

    def batches(trainer, loader):
        for inputs, labels in generate(trainer, loader):
            if trainer.step == kill_at:
                os.kill(os.getpid(), signal.SIGKILL)
            send("batch", step=trainer.step, labels=labels.tolist())
            yield inputs, labels

    def closing(trainer):
        state = {key: value for part in model_state(trainer.model_parts) for key, value in part.items()}
        torch.save(state, Path(os.environ["SLURM_FT_RUN"], f"weights.{name}.{os.environ['RANK']}"))
        close(trainer)

    Trainer.batch_generator, Trainer.close = batches, closing


def titan(kill_at, config, *arguments):
    _observe(os.environ["REPLICA_GROUP_ID"], kill_at)
    train_workers.titan("--config", f"titan_workers:{config}", *arguments)


def titan_killed_while_exporting(*arguments):
    from slurm_ft.train.titan.storage import Storage

    Storage._export = lambda storage: os.kill(os.getpid(), signal.SIGKILL)
    titan(None, *arguments)


def titan_with_nan(step, *arguments):
    """One rank's optimizer state turns NaN while the loss is still finite."""
    from slurm_ft.train.titan.trainer import Trainer

    train_step = Trainer.train_step

    def poisoned(trainer, batches):
        train_step(trainer, batches)
        if trainer.step == step and trainer.info.rank == 1:
            next(iter(trainer.optimizers.optimizers[0].state.values()))["exp_avg"].to_local().fill_(float("nan"))

    Trainer.train_step = poisoned
    titan(None, *arguments)


def plain(config, *arguments):
    """torchtitan by itself, with one data-parallel rank in place of each replica."""
    import torchtitan.train

    from slurm_ft.train.titan.cli import prepare_environment

    prepare_environment()
    _observe("plain")
    sys.argv[1:] = [
        "--module", "titan_workers", "--config", config, "--dump_folder", os.environ["SLURM_FT_RUN"],
        "--parallelism.data_parallel_replicate_degree", os.environ["WORLD_SIZE"], "--training.disable_cuda_graphs",
        "--parallelism.spmd_backend", "partial_dtensor", *arguments,
    ]  # fmt: skip
    torchtitan.train.main()


def assert_same_weights(first, second, tolerance=0.0):
    import torch

    torch.testing.assert_close(torch.load(first), torch.load(second), rtol=0, atol=tolerance)


def assert_final_model(folder, weights):
    """Loads the final model as the manual does."""
    import torch
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    dcp_to_torch_save(folder, folder / "model.pt")
    final, trained = torch.load(folder / "model.pt"), torch.load(weights)
    for name in ("tok_embeddings.weight", "layers.1.attention.wo.weight", "lm_head.weight"):
        assert torch.equal(final[name], trained[name]), name


def loaders_resume(folder, kind):
    """Restarts after every few batches, through the end of an epoch, give the batches of an undisturbed loader."""
    import itertools

    import datasets
    from torchtitan.hf_datasets import text_datasets as stock

    from slurm_ft.train.config_registry import ASSETS
    from slurm_ft.train.titan.data import ReplicaLoader

    datasets.config.HF_DATASETS_CACHE, datasets.config.HF_UPDATE_DOWNLOAD_COUNTS = folder / "cache", False
    (folder / "text").mkdir()
    (folder / "text" / "data.jsonl").write_bytes((ASSETS / "validation.ndjson").read_bytes())
    streamed = {"dataset": "c4_validation", "dataset_path": str(ASSETS)}
    config = {
        "map": stock.HuggingFaceTextDataLoader.Config(dataset_path=str(folder / "text")),
        "streaming": stock.HuggingFaceTextDataLoader.Config(**streamed),
        "workers": stock.HuggingFaceTextDataLoader.Config(**streamed, num_workers=1),
        "interleaved": stock.InterleavedHuggingFaceTextDataLoader.Config(
            sources=[stock.HFDataSource(**streamed), stock.HFDataSource(**streamed, weight=0.2)]
        ),
    }[kind]
    tokenizer = llama().tokenizer.build(tokenizer_path=str(ASSETS))

    def build(shard, shards):
        return config.build(dp_rank=shard, dp_world_size=shards, tokenizer=tokenizer, seq_len=64, local_batch_size=1)

    def take(loader, count):
        return [labels.tolist() for _, labels in itertools.islice(loader, count)]

    trained, state = [], None
    for _ in range(12):
        loader = ReplicaLoader(build, kind, 1, 2)
        if state:
            loader.load_state_dict(state)
        trained += take(loader, 3)
        loader.commit({1: loader.position()})
        state = loader.state_dict()
    expected = take(build(1, 2), 36)
    assert trained == expected, [expected.index(batch) if batch in expected else None for batch in trained]


def _config(*arguments, **info):
    from slurm_ft.train import titan as command
    from slurm_ft.train.titan import config as titan_config
    from slurm_ft.train.titan.rank_info import RankInfo

    options = command.command.make_context("titan", list(arguments)).params
    return titan_config.build(options, options["rest"], RankInfo(fault_tolerant=True, run=Path("/run"), **info))


def _fields(config, prefix=""):
    for name, value in config.items():
        if isinstance(value, dict):
            yield from _fields(value, f"{prefix}{name}.")
        else:
            yield prefix + name, re.sub(r"0x\w+", "", repr(value))  # functions are compared without their address


def stock_fields_hold():
    from torchtitan.models.llama3.config_registry import llama3_8b

    from slurm_ft.train.patches import torchtitan_compat
    from slurm_ft.train.titan import config as titan_config

    torchtitan_compat.has_accelerator = lambda: True
    logged = []
    titan_config.logger.addFilter(lambda record: logged.append(record.getMessage().split()[1]))
    config = _config("--config", "llama3_8b", "--batch-size", "2", replicas=16, ranks=8)
    ours = dict(_fields(config.to_dict()))
    changed = {name for name, value in _fields(llama3_8b().to_dict()) if ours[name] != value}
    assert changed == {*logged, "training.local_batch_size"} and len(logged) == len(set(logged)), (changed, logged)
    assert config.training.disable_cuda_graphs and not config.fault_tolerance.init_sync
    assert config.debug.seed == _config("--config", "llama3_8b", replica=3, replicas=16).debug.seed
    pipeline = ("--parallelism.pipeline_parallel_degree=2", "--parallelism.pipeline_parallel_schedule=ZBVZeroBubble")
    assert not hasattr(_config("--config", "llama3_8b", *pipeline, ranks=2).loss, "num_chunks") and "loss" in logged
    assert _config().training.steps == 60
    assert _config("--module", "llama3", "--config", "llama3_debugmodel").training.steps == 10
    assert _config("--config", "llama3_torchft_debugmodel").fault_tolerance.num_fragments == 2


def refused(arguments, message):
    import pytest

    from slurm_ft.errors import UsageError

    with pytest.raises(UsageError, match=message):
        _config("--config", "llama3_8b_tiny", *arguments.split(), replicas=3, ranks=2)


def prunes(folder):
    from slurm_ft.train.titan import saves as titan_saves

    for step, ranks in ((1, 2), (2, 2), (3, 2), (4, 2), (5, 1), (6, 1)):
        for rank in range(ranks):
            titan_saves.write(folder / f"step-{step}", rank, 2, {})
        if step == 2:
            (folder / "step-2" / "notes.txt").touch()
    (folder / "best").mkdir()
    titan_saves.prune(folder / "step-6", 2, 2, str(folder / "step-1"))
    assert len(list(folder.iterdir())) == 7, "nothing is deleted for an incomplete checkpoint"
    titan_saves.write(folder / "step-6", 1, 2, {})
    titan_saves.prune(folder / "step-6", 2, 2, str(folder / "step-1"))
    left = {path.name: len(list(path.iterdir())) for path in folder.iterdir()}
    assert left == {"best": 0, "step-1": 2, "step-2": 1, "step-4": 2, "step-6": 2}, left
