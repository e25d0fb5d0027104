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
from torchtitan.experiments.torchft.llama3.config_registry import llama3_torchft_debugmodel
from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer
from torchtitan.models.common.attention import ScaledDotProductAttention

FOLDER = Path(os.environ["RUN_TEST"])
"""The test's directory. Its `data` subdirectory holds the training text."""


def small() -> Any:
    datasets.config.HF_DATASETS_CACHE = FOLDER / f"cache-{os.environ['REPLICA_GROUP_ID']}"
    config = llama3_torchft_debugmodel()
    config.model_spec.model.layers = config.model_spec.model.layers[:2]
    for layer in config.model_spec.model.layers:
        layer.attention.inner_attention = ScaledDotProductAttention.Config()
    config.hf_assets_path = str(Path(slurm_ft.train.__file__).with_name("assets"))
    config.dataloader.dataset_path = str(FOLDER / "data")
    config.dump_folder = str(FOLDER / "outputs")
    config.training.steps = 50
    config.training.seq_len = 16
    config.training.local_batch_size = 1
    config.training.mixed_precision_param = "float32"
    config.training.disable_cuda_graphs = True
    config.activation_checkpoint = None
    config.comm.trace_buf_size = 0
    config.profiler.enable_profiling = config.validator.enable = False
    config.fault_tolerance.process_group = "gloo"
    return config


def train_step(trainer: Any, batches: Any) -> None:
    is_victim = (os.environ["REPLICA_GROUP_ID"], os.environ["SLURM_FT_ATTEMPT"]) == ("1", "1")
    if is_victim and trainer.step == 25:
        os.kill(os.getpid(), signal.SIGKILL)
    _train_step(trainer, batches)


def close(trainer: Any) -> None:
    parameters = [parameter for part in trainer.model_parts for parameter in part.parameters()]
    shards = [parameter.to_local() if hasattr(parameter, "to_local") else parameter for parameter in parameters]
    print("END", trainer.step, [round(shard.double().sum().item(), 6) for shard in shards], flush=True)
    _close(trainer)


if __name__ == "__main__":
    _train_step = FaultTolerantTrainer.train_step
    FaultTolerantTrainer.train_step = train_step
    _close = FaultTolerantTrainer.close
    FaultTolerantTrainer.close = close
    flags = [f"--fault_tolerance.{name}" for name in ("replica_id", "group_size")]
    numbers = os.environ["REPLICA_GROUP_ID"], os.environ["NUM_REPLICA_GROUPS"]
    sys.argv[1:1] = ["--module", "titan_experiment", "--config", "small", flags[0], numbers[0], flags[1], numbers[1]]
    torchtitan.train.main()
