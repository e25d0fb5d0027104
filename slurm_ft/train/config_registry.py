"""slurm-ft's torchtitan configs. torchtitan finds them with `--module slurm_ft.train --config NAME`.

They train on a CPU or GPU and need no network. Without a GPU, start them with the `titan` command: `python -m
torchtitan.train` chooses its device before it reads the config.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from slurm_ft.train.patches import torchtitan_compat
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.titan.config import fault_tolerant
from slurm_ft.train.titan.text_loader import TextLoader
from slurm_ft.train.titan.trainer import Trainer

ASSETS = Path(__file__).resolve().parent / "assets"
SEED = 42


def for_cpu(config: Any) -> Any:
    """Adapts a config to a CPU, in place, and returns it.

    Flex attention has no backward pass on a CPU. bfloat16 and activation checkpointing only slow it down.
    """
    upstream.use_sdpa(upstream.model_config(config))
    upstream.set_field(config, "precision.param_dtype", "float32")
    upstream.set_field(config, "activation_remat", None)
    config.comm.trace_buf_size = 0
    return config


def llama3_debugmodel(seq_len: int = 64) -> Trainer.Config:
    """Returns a config for trying out failures: Llama 3 with 6 layers of width 256, on the bundled text."""
    config = upstream.debug_config(seq_len)
    config.hf_assets_path = str(ASSETS)
    config.dataloader = TextLoader.Config(dataset_path=str(ASSETS), seed=SEED)
    upstream.set_batch_size(config, 2)
    config.training.steps = 60
    config.debug.enable_structured_logging = False
    upstream.set_field(config, "training.disable_accelerator_graphs", True)
    config.debug.seed = SEED
    upstream.disable_traces(config)
    config.fault_tolerance.num_fragments = 1
    config.comm.train_timeout_seconds = 60
    if not torchtitan_compat.has_accelerator():
        config = for_cpu(config)
        config.fault_tolerance.process_group = "gloo"
    return fault_tolerant(config, RankInfo.from_environ())


def llama3_8b_tiny(seq_len: int = 32) -> Any:
    """torchtitan's llama3_8b, scaled down for a CPU, with SDPA attention and local files in place of C4."""
    config = upstream.small_8b_config(seq_len, str(ASSETS))
    model = upstream.model_config(config)
    model.layers = model.layers[:2]
    config.loss.loss_fn.global_vocab_size = model.vocab_size
    upstream.use_sdpa(model)
    config.hf_assets_path = str(ASSETS)
    return config
