"""torchtitan's torchft experiment with a CPU-sized model, started like `python -m torchtitan.train`.

Uses only slurm-ft's patches for running without a GPU. Replica 1 dies once, between the second and third sync
step. Prints its step count and weights at the end.
"""

import os
import signal
import sys
from pathlib import Path
from typing import Any

import torch  # noqa: F401 (first, so that the zygote can preload it)
import torchft  # noqa: F401

import slurm_ft.train.patches.torchtitan_compat  # before anything else of torchtitan

# ruff: isort: split
import datasets
import torchtitan.train
from torchtitan.experiments.torchft.checkpoint import TorchFTCheckpointManager
from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer

from slurm_ft.train.patches.titan import upstream  # only to write one config for all versions

HAS_ENGINE = upstream.BATCH_UNIT == "tokens"
FOLDER = Path(os.environ["RUN_TEST"])
"""The test's directory. Its `data` subdirectory holds the training text."""


def small() -> Any:
    datasets.config.HF_DATASETS_CACHE = FOLDER / f"cache-{os.environ['REPLICA_GROUP_ID']}"
    config = upstream.debug_config(seq_len=16)
    model = upstream.model_config(config)
    model.layers = model.layers[:2]
    upstream.use_sdpa(model)
    upstream.unfuse_accumulation(model)
    config.hf_assets_path = str(Path(slurm_ft.train.__file__).with_name("assets"))
    upstream.set_dataset_path(config.dataloader, str(FOLDER / "data"))
    config.dump_folder = str(FOLDER / "outputs")
    config.training.steps = 50
    upstream.set_batch_size(config, 1)
    changes = {"precision.param_dtype": "float32", "activation_remat": None}
    for field, value in (upstream.WITHOUT_GRAPHS | upstream.WITHOUT_GPU | changes).items():
        upstream.set_field(config, field, value)
    config.comm.trace_buf_size = 0
    upstream.disable_traces(config)
    config.fault_tolerance.process_group = "gloo"
    return with_options(config) if HAS_ENGINE else config


def with_options(config: Any) -> Any:
    """From 0.4 on, torchtitan takes no fields from the command line, and heals only if there is a checkpointer."""
    options = os.environ["EXPERIMENT_OPTIONS"].split()
    config.checkpointer = TorchFTCheckpointManager.Config(load_only="--checkpoint.enable" not in options)
    return upstream.parse_overrides(config, [option for option in options if option != "--checkpoint.enable"])


def train_step(trainer: Any, batches: Any) -> None:
    is_victim = (os.environ["REPLICA_GROUP_ID"], os.environ["SLURM_FT_ATTEMPT"]) == ("1", "1")
    step = trainer.engine.num_completed_steps + 1 if HAS_ENGINE else trainer.step
    if is_victim and step == 25:
        os.kill(os.getpid(), signal.SIGKILL)
    _train_step(trainer, batches)


def close(trainer: Any) -> None:
    engine = trainer.engine if HAS_ENGINE else trainer
    step = engine.num_completed_steps if HAS_ENGINE else trainer.step
    parameters = [parameter for part in engine.model_parts for parameter in part.parameters()]
    shards = [parameter.to_local() if hasattr(parameter, "to_local") else parameter for parameter in parameters]
    print("END", step, [round(shard.double().sum().item(), 6) for shard in shards], flush=True)
    _close(trainer)


if __name__ == "__main__":
    _train_step = FaultTolerantTrainer.train_step
    FaultTolerantTrainer.train_step = train_step
    _close = FaultTolerantTrainer.close
    FaultTolerantTrainer.close = close
    flags = [f"--fault_tolerance.{name}" for name in ("replica_id", "group_size")]
    numbers = os.environ["REPLICA_GROUP_ID"], os.environ["NUM_REPLICA_GROUPS"]
    options = [flags[0], numbers[0], flags[1], numbers[1], *sys.argv[1:]]
    os.environ["EXPERIMENT_OPTIONS"] = " ".join(options)  # torchtitan imports this file again
    sys.argv[1:] = ["--module", "titan_experiment", "--config", "small", *([] if HAS_ENGINE else options)]
    torchtitan.train.main()
