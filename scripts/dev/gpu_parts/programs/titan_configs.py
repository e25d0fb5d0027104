"""torchtitan's llama3_8b config with smaller models and local text, for plain torchtitan and for `titan`."""

from __future__ import annotations

import os
from typing import Any

import torch
from gpu_parts.programs import records
from gpu_parts.sizes import SIZES

from slurm_ft.train.config_registry import ASSETS, for_cpu
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.titan import hf_config
from slurm_ft.train.titan.text_loader import TextLoader
from slurm_ft.train.titan.trainer import Trainer


def judged(seq_len: int = 32) -> Any:
    """The config whose records the tests' judges replay in plain PyTorch."""
    import recorded_titan

    return _fit_torch(recorded_titan.paced_llama3_8b(seq_len))


def timed() -> Any:
    """The model of the size GPU_CHECK_SIZE. It times GPU_CHECK_STEPS steps, with CUDA graphs if GPU_CHECK_GRAPHS."""
    size = SIZES[os.environ["GPU_CHECK_SIZE"]]
    settings = {
        "model_type": "llama",
        "hidden_size": size.width,
        "num_attention_heads": size.heads,
        "num_hidden_layers": size.layers,
        "intermediate_size": size.hidden,
        "vocab_size": size.vocabulary,
    }
    config = hf_config._llama(settings, size.length)
    config.hf_assets_path = str(ASSETS)
    config.dataloader = TextLoader.Config(dataset_path=str(ASSETS))
    config.training.steps = 10**5
    config.metrics.enable_tensorboard = False
    config.debug.seed = 1
    upstream.set_batch_size(config, size.batch)
    upstream.disable_traces(config)
    if "GPU_CHECK_GRAPHS" not in os.environ:
        for field, value in upstream.WITHOUT_GRAPHS.items():
            upstream.set_field(config, field, value)
    if not size.recomputes:
        upstream.set_field(config, "activation_remat", None)
    is_rehearsal = size is SIZES["small"]
    if is_rehearsal:  # the CUDA rig has no compiled kernels
        for_cpu(config)
    if "RANK" in os.environ:
        _time_steps(records.Stopwatch(int(os.environ["GPU_CHECK_STEPS"]), is_rehearsal))
        records.wait_for_turn()
    return _fit_torch(config)


def _fit_torch(config: Any) -> Any:
    """torchtitan's chunked loss and flex attention fail on the older torch that scripts/dev/gpu_pack supports."""
    if torch.__version__ < "2.13":
        config.loss = config.loss.loss_fn
        upstream.use_sdpa(upstream.model_config(config))
    return config


def _time_steps(stopwatch: records.Stopwatch) -> None:
    from torchtitan.trainer import Trainer as StockTrainer

    trainer = Trainer if "SLURM_FT_ATTEMPT" in os.environ else StockTrainer
    train_step = trainer.train_step

    def timed_step(*args: Any, **kwargs: Any) -> Any:
        stopwatch.begin_step()
        return train_step(*args, **kwargs)

    trainer.train_step = timed_step
