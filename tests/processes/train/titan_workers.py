"""Small stock torchtitan configs, and ranks that train them and report what they did. See replicas.py."""

import dataclasses
import importlib.util
import os
import re
import resource
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

import narrow_llama
import pytest
import train_workers
from train_workers import send

_SPEC = importlib.util.find_spec("torchtitan")
HAS_ENGINE = _SPEC is not None and Path(_SPEC.origin).with_name("training_engine.py").exists()
"""Whether torchtitan is 0.4 or later."""
HAS_PRECISION = HAS_ENGINE and "PrecisionConfig" in Path(_SPEC.origin).with_name("trainer.py").read_text()
"""Whether it is 0.5 or later."""


def llama():
    from slurm_ft.train import config_registry
    from slurm_ft.train.patches.titan import upstream

    config = config_registry.for_cpu(narrow_llama.llama3_8b_tiny(seq_len=16))
    upstream.set_batch_size(config, 2)
    config.training.steps = 6
    if HAS_ENGINE:
        config.optim.lr_scheduler.warmup_steps = 2
        upstream.set_field(config, "model.local_compile.regions", [])
        config.parallelism.num_pp_microbatches = 2
        config.dataloader.streaming_shuffle_buffer_size = 4
    else:
        config.lr_scheduler.warmup_steps = 2
    upstream.disable_traces(config)
    if HAS_PRECISION:
        config.metrics.loggers = []
    else:
        config.metrics.enable_tensorboard = False
    config.debug.seed = 1
    config.metrics.log_freq = 1
    return config


NUMBERED_BATCHES = 15


def numbered():
    """A finite dataset. All tokens of a batch are its number."""
    import torch

    from slurm_ft.train.patches.titan import upstream

    class Loader(upstream.BaseDataLoader):
        @dataclasses.dataclass(kw_only=True, slots=True)
        class Config(upstream.BaseDataLoader.Config):
            pass

        def __init__(self, config, *, dp_rank, dp_world_size, **_):
            self.left = list(range(dp_rank, NUMBERED_BATCHES, dp_world_size))

        def __iter__(self):
            while self.left:
                tokens = torch.full((2, 16), self.left.pop(0))
                yield upstream.make_batch(tokens, torch.arange(16).repeat(2, 1), tokens)

        def state_dict(self):
            return {"left": self.left}

        def load_state_dict(self, state):
            self.left = state["left"]

    config = llama()
    config.dataloader = Loader.Config()
    return config


def validated():
    config = llama()
    if HAS_ENGINE:
        from torchtitan.components.validator import Validator

        config.validator = Validator.Config(steps=1, dataloader=config.dataloader)
    else:
        config.validator.enable = True
        config.validator.steps = 1
    return config


def allow_uneven_all_to_all():
    """From torchtitan 0.4 on, experts exchange lists of tensors, whose sizes gloo requires to be equal."""
    import torch

    def all_to_all(outputs, inputs, group):
        sizes = [[len(each) for each in tensors] for tensors in (outputs, inputs)]
        received = torch.cat(outputs)
        torch.distributed.all_to_all_single(received, torch.cat(inputs), *sizes, group=group)
        for output, part in zip(outputs, received.split(sizes[0]), strict=True):
            output.copy_(part)

    if HAS_ENGINE:
        torch.distributed.all_to_all = all_to_all


def moe(expert_parallel_degree=1):
    from slurm_ft.train.config_registry import for_cpu
    from slurm_ft.train.patches.titan import upstream

    config = llama()
    config.parallelism.expert_parallel_degree = expert_parallel_degree
    if HAS_ENGINE:
        from torchtitan.models.deepseek_v3 import build_model_config

        model = config.model = build_model_config("debugmodel", seq_len=16, parallelism=config.parallelism)
        upstream.set_field(config, "model.local_compile.regions", [])
    else:
        from torchtitan.models.deepseek_v3 import model_registry

        # With Adam's default, rounding errors in the small gradients of experts and router reach the weights.
        for group in config.optimizer.param_groups:
            group.optimizer_kwargs["eps"] = 1e-3
        config.model_spec = model_registry("debugmodel")
        model = config.model_spec.model
    model.layers = model.layers[1:2]
    return for_cpu(config)


def expert_parallel():
    allow_uneven_all_to_all()
    return moe(2)


def loader_shape(sequences, length):
    """Returns the arguments of a data loader for batches of this size."""
    if HAS_ENGINE:
        return {"num_tokens_per_microbatch": sequences * length, "max_context_length": length}
    return {"local_batch_size": sequences, "seq_len": length}


def _labels(batch):
    return (batch.labels if HAS_ENGINE else batch[1]).tolist()


def _observe(name, kill_at=None):
    """Report each batch, and leave the last weights in the run folder."""
    import torch
    from torchtitan.trainer import Trainer

    from slurm_ft.train.state.training_state import TrainingState

    generator = "microbatch_generator" if HAS_ENGINE else "batch_generator"
    generate = getattr(Trainer, generator)
    close = Trainer.close

    def batches(trainer, loader):
        for batch in generate(trainer, loader):
            step = trainer.step if hasattr(trainer, "step") else trainer.engine.num_completed_steps + 1
            if step == kill_at:
                os.kill(os.getpid(), signal.SIGKILL)
            if not getattr(getattr(trainer, "manager", None), "warming_up", False):
                send("batch", step=step, labels=_labels(batch))
            yield batch

    def closing(trainer):
        parts = (trainer.engine if HAS_ENGINE else trainer).model_parts
        state = {key: value for part in TrainingState(parts, []).weights() for key, value in part.items()}
        torch.save(state, Path(os.environ["SLURM_FT_RUN"], f"weights.{name}.{os.environ['RANK']}"))
        close(trainer)

    setattr(Trainer, generator, batches)
    Trainer.close = closing


def titan(kill_at, config, *arguments):
    _observe(os.environ["REPLICA_GROUP_ID"], kill_at)
    train_workers.titan("--config", config if ":" in config else f"titan_workers:{config}", *arguments)


def titan_killed_while_exporting(*arguments):
    from slurm_ft.train.titan.storage.writer import CheckpointWriter

    CheckpointWriter.export = lambda writer, began: os.kill(os.getpid(), signal.SIGKILL)
    titan(None, *arguments)


def assert_model_is_exported_without_room_for_the_state(folder):
    from slurm_ft.train.runtime.communication import collectives
    from slurm_ft.train.titan import saves
    from slurm_ft.train.titan.storage.final_model import FinalModelSave

    def write():
        raise OSError("Disk quota exceeded")

    results = []
    saves.capture = lambda trainer: {}
    trainer = SimpleNamespace(group=collectives.new_group(), step=3, info=SimpleNamespace(rank=0, titan_folder=folder))
    writer = SimpleNamespace(start_own=lambda state, began: write, export=lambda began: "final/step-3")
    requests = SimpleNamespace(is_in_run=True, unanswered=str)
    requests.begin = lambda *_, **__: lambda **result: results.append(result["error"])
    FinalModelSave(trainer, writer, requests)._write_final()
    assert "the final model is in final/step-3" in results[0] and "quota" in results[0]


def titan_with_nan(step, *arguments):
    """One rank's optimizer state turns NaN while the loss is still finite."""
    from slurm_ft.train.titan.trainer import Trainer

    train_step = Trainer.train_step

    def poisoned(trainer, batches):
        train_step(trainer, batches)
        if trainer.step == step and trainer.info.rank == 1:
            next(iter(trainer.engine.optim.optimizers.optimizers[0].state.values()))["exp_avg"].to_local().fill_(
                float("nan")
            )

    Trainer.train_step = poisoned
    titan(None, *arguments)


def plain(config, *options):
    """torchtitan by itself, with one data-parallel rank in place of each replica."""
    import torchtitan.train

    from slurm_ft.train.titan.cli import prepare_environment

    prepare_environment()
    _observe("plain")
    arguments = [
        "--dump_folder", os.environ["SLURM_FT_RUN"], "--training.disable_cuda_graphs",
        "--parallelism.data_parallel_replicate_degree", os.environ["WORLD_SIZE"], *options,
    ]  # fmt: skip
    if HAS_ENGINE:  # it takes no fields from the command line
        from torchtitan.components.checkpointer import CheckpointManager

        from slurm_ft.train.patches.titan import upstream

        stock = globals()[config]()
        if "--checkpoint.enable" in arguments:
            arguments.remove("--checkpoint.enable")
            stock.checkpointer = CheckpointManager.Config()
        globals()[config] = lambda: upstream.parse_overrides(stock, arguments)
    sys.argv[1:] = ["--module", "titan_workers", "--config", config]
    sys.argv += [] if HAS_ENGINE else ["--parallelism.spmd_backend", "partial_dtensor", *arguments]
    torchtitan.train.main()


def assert_same_weights(first, second, tolerance=0.0, mean_tolerance=None):
    import torch

    first = torch.load(first)
    second = torch.load(second)
    torch.testing.assert_close(first, second, rtol=0, atol=tolerance)
    for name in first if mean_tolerance else ():
        assert (error := (first[name] - second[name]).abs().double().mean()) <= mean_tolerance, (name, error)


def assert_final_model(folder, weights):
    """Loads the final model as the manual does."""
    import torch
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    dcp_to_torch_save(folder, folder / "model.pt")
    final = torch.load(folder / "model.pt")
    trained = torch.load(weights)
    for name in ("tok_embeddings.weight", "layers.1.attention.wo.weight", "lm_head.weight"):
        assert torch.equal(final[name], trained[name]), name


def write_to_a_full_disk(folder):
    import pytest
    import torch

    from slurm_ft.train.titan import saves

    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, 100_000))
    with pytest.raises(OSError) as error:
        saves.write(folder, 0, 1, {"weights": torch.zeros(1_000_000)})
    assert error.value.strerror == "File too large"


def _loader_of_0_3(kind, text, assets):
    from torchtitan.hf_datasets import text_datasets as stock

    streamed = {"dataset": "c4_validation", "dataset_path": str(assets)}
    return {
        "map": stock.HuggingFaceTextDataLoader.Config(dataset_path=str(text)),
        "streaming": stock.HuggingFaceTextDataLoader.Config(**streamed),
        "workers": stock.HuggingFaceTextDataLoader.Config(**streamed, num_workers=1),
        "interleaved": stock.InterleavedHuggingFaceTextDataLoader.Config(
            sources=[stock.HFDataSource(**streamed), stock.HFDataSource(**streamed, weight=0.2)]
        ),
    }[kind]


def _loader(kind, text, assets):
    from torchtitan.components.data import GrainDataLoader
    from torchtitan.components.data.packing import ConcatThenSplitPackingConfig
    from torchtitan.components.data.text_datasets import DATASETS

    from slurm_ft.train.patches.titan import upstream

    name, path = {"map": ("c4_test", text), "streaming": ("c4_validation", assets)}[kind]
    packed = ConcatThenSplitPackingConfig(dataset=DATASETS[name])
    config = GrainDataLoader.Config(dataset=packed, streaming_shuffle_buffer_size=4)
    upstream.set_dataset_path(config, str(path))
    return config


def loaders_resume(folder, kind):
    """Restarts after every few batches, through the end of an epoch, give the batches of an undisturbed loader."""
    import itertools

    import datasets

    from slurm_ft.train.config_registry import ASSETS
    from slurm_ft.train.titan.data import ReplicaLoader

    datasets.config.HF_DATASETS_CACHE = folder / "cache"
    datasets.config.HF_UPDATE_DOWNLOAD_COUNTS = False
    (folder / "text").mkdir()
    (folder / "text" / "data.jsonl").write_bytes((ASSETS / "validation.ndjson").read_bytes())
    config = (_loader if HAS_ENGINE else _loader_of_0_3)(kind, folder / "text", ASSETS)
    tokenizer = llama().tokenizer.build(tokenizer_path=str(ASSETS))

    def build(shard, shards):
        return config.build(dp_rank=shard, dp_world_size=shards, tokenizer=tokenizer, **loader_shape(1, 64))

    def take(loader, count):
        return [_labels(batch) for batch in itertools.islice(loader, count)]

    trained = []
    state = None
    for _ in range(12):
        loader = ReplicaLoader(build, kind, 1, 2)
        if state:
            loader.load_state_dict(state)
        trained += take(loader, 3)
        loader.commit({1: loader.end_step()})
        state = loader.state_dict()
    expected = take(build(1, 2), 36)
    assert trained == expected, [expected.index(batch) if batch in expected else None for batch in trained]


def _config(*arguments, **info):
    from slurm_ft.train import titan as command
    from slurm_ft.train.runtime.rank_info import RankInfo
    from slurm_ft.train.titan import config as titan_config

    options = command.command.make_context("titan", list(arguments)).params
    return titan_config.build(options, options["rest"], RankInfo(fault_tolerant=True, run=Path("/run"), **info))


def _fields(config, prefix=""):
    for name, value in config.items():
        if isinstance(value, dict):
            yield from _fields(value, f"{prefix}{name}.")
        else:
            yield prefix + name, re.sub(r"0x\w+", "", repr(value))  # functions are compared without their address


def stock_fields_hold():
    from slurm_ft.train.patches import torchtitan_compat
    from slurm_ft.train.patches.titan import upstream
    from slurm_ft.train.titan import config as titan_config
    from slurm_ft.train.titan.options import find_config

    torchtitan_compat.has_accelerator = lambda: True
    logged = []
    titan_config.adjustments.logger.addFilter(lambda record: logged.append(record.getMessage().split()[1]))
    config = _config("--config", "llama3_8b", "--batch-size", "2", replicas=16, ranks=8)
    ours = dict(_fields(config.to_dict()))
    stock = dict(_fields(find_config("llama3_8b")().to_dict()))
    asked_for = {"training.local_batch_size"}
    if HAS_ENGINE:
        assert stock.pop("checkpointer") == "None" and not config.checkpointer.enable
        asked_for = {"training.num_tokens_per_microbatch_per_dp_rank", "dataloader.max_num_documents"}
    changed = {name for name, value in stock.items() if ours[name] != value}
    assert changed == {*logged, *asked_for} and len(logged) == len(set(logged)), (changed, logged)
    assert upstream.get_field(config, "training.disable_accelerator_graphs")
    assert not config.fault_tolerance.init_sync
    assert config.debug.seed == _config("--config", "llama3_8b", replica=3, replicas=16).debug.seed
    pipeline = ("--parallelism.pipeline_parallel_degree=2", "--parallelism.pipeline_parallel_schedule=ZBVZeroBubble")
    assert not hasattr(_config("--config", "llama3_8b", *pipeline, ranks=2).loss, "num_chunks") and "loss" in logged
    assert _config().training.steps == 60
    module = "torchtitan_recipes.tests.models.llama3" if HAS_ENGINE else "llama3"
    assert _config("--module", module, "--config", "llama3_debugmodel").training.steps == 10
    assert _config("--config", "llama3_torchft_debugmodel").fault_tolerance.num_fragments == 2


def options_reach_the_config():
    from slurm_ft.train.patches.titan import upstream

    options = (
        "--config llama3_8b_tiny --seq-len 48 --batch-size 4 --lr 0.25 --training.global_batch_size=16 "
        "--training.max_norm 0.5 --checkpoint.enable --checkpoint.no-last-save-model-only --debug.seed 7 "
        "--checkpoint.exclude_from_loading dataloader,lr_scheduler --checkpoint.export-dtype bfloat16"
    )
    config = _config(*options.split(), replicas=2)
    unit = 48 if HAS_ENGINE else 1
    checkpoint = config.checkpointer
    fields = list(_fields(config.to_dict()))
    assert (upstream.seq_len(config), upstream.local_batch(config), config.debug.seed) == (48, 4 * unit, 7)
    assert getattr(config.training, upstream.GLOBAL_BATCH) == 16 * unit
    assert (config.optim if HAS_ENGINE else config.training).max_norm == 0.5
    assert any("'lr': 0.25" in value for _, value in fields)
    assert checkpoint.enable and not checkpoint.last_save_model_only and checkpoint.export_dtype == "bfloat16"
    assert checkpoint.exclude_from_loading == ["dataloader", "lr_scheduler"]


def validated_on_all_data():
    config = validated()
    config.validator.steps = -1
    return config


def warns_of_uneven_validation():
    from slurm_ft.train import notices

    warnings = {}
    notices.forward_warnings(warnings.__setitem__)
    _config("--config", "titan_workers:validated", replicas=3, ranks=2)
    _config("--config", "titan_workers:validated_on_all_data", replicas=3, ranks=1)
    assert "validator.steps" not in warnings
    _config("--config", "titan_workers:validated_on_all_data", replicas=3, ranks=2)
    assert "validator.steps" in warnings


def refused(arguments, message):
    import pytest

    from slurm_ft.errors import UsageError

    with pytest.raises(UsageError, match=message):
        _config("--config", "llama3_8b_tiny", *arguments.split(), replicas=3, ranks=2)


def read_with_other_ranks(folder, written, rank, ranks):
    import torch

    from slurm_ft.train.titan import saves

    def refuse(cause, hint):
        raise SystemExit(cause)

    saves.refuse = refuse
    for writer in range(written):
        saves.write(folder, writer, written, {"weight": torch.ones(2)})
    with pytest.raises(SystemExit, match=f"written by {written} ranks per replica, and this job has {ranks}"):
        saves.read(folder, rank, ranks)
