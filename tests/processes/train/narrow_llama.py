"""The released Llama configs at width 32, for `titan --config narrow_llama:NAME` with this folder on PYTHONPATH."""

import dataclasses
import time
from pathlib import Path

FOLDER = str(Path(__file__).parent)
VOCABULARY = 2048
SIZES = {
    "dim", "embedding_dim", "normalized_shape", "in_features", "out_features",
    "num_embeddings", "vocab_size", "global_vocab_size",
}  # fmt: skip
PAUSE = 0.3
"""Seconds before each paced step."""


def narrow(config, keeps_vocabulary=True):
    """Divides the widths and the number of heads of the debug Llama by 8, in place."""
    for field in dataclasses.fields(config):
        value = getattr(config, field.name)
        is_size = field.name in SIZES and value and value >= 256
        is_heads = field.name in ("n_heads", "n_kv_heads") and value == 16
        is_kept = keeps_vocabulary and value == VOCABULARY
        if (is_size or is_heads) and not is_kept:
            setattr(config, field.name, value // 8)
        if field.name == "wqkv":  # the stock function has the original size built in
            value.param_init = {"weight": lambda weight: weight.detach().normal_(std=0.02)}
        for item in value if isinstance(value, list) else [value]:
            if dataclasses.is_dataclass(item) and not isinstance(item, type):
                narrow(item, keeps_vocabulary)


def _shrunk(config):
    from slurm_ft.train.patches.titan import upstream

    model = upstream.model_config(config)
    model.layers = model.layers[:2]
    narrow(model)
    if hasattr(config.loss, "num_chunks"):
        config.loss.num_chunks = 2
    return config


def _pace_steps():
    """Keeps a training that waits for its test from taking the CPU that a restart needs."""
    from slurm_ft.train.titan.trainer import Trainer

    train_step = Trainer.train_step

    def paced(trainer, batches):
        time.sleep(PAUSE)
        train_step(trainer, batches)

    Trainer.train_step = paced


def debugmodel(seq_len=16):
    from slurm_ft.train.config_registry import llama3_debugmodel

    return _shrunk(llama3_debugmodel(seq_len))


def llama3_8b_tiny(seq_len=32):
    from slurm_ft.train import config_registry

    return _shrunk(config_registry.llama3_8b_tiny(seq_len))


def paced_debugmodel(seq_len=16):
    _pace_steps()
    return debugmodel(seq_len)


def paced_llama3_8b_tiny(seq_len=32):
    _pace_steps()
    return llama3_8b_tiny(seq_len)


def paced_and_validated(seq_len=32):
    """From torchtitan 0.4 on, only a config function can turn validation on."""
    from torchtitan.components.validator import Validator

    config = paced_llama3_8b_tiny(seq_len)
    config.validator = Validator.Config(steps=8, dataloader=config.dataloader)
    return config
