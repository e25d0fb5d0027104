"""What the stamp of a `titan` checkpoint covers (recovery/stamp.py)."""

from __future__ import annotations

import zlib
from pathlib import Path

import torch

from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.torchft_internals import fragments
from slurm_ft.train.recovery.stamp import named_tensors
from slurm_ft.train.titan.own_data.loader import FileLoader
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.text_loader import TextLoader, read_tokens

HYPERPARAMETERS = ("initial_lr", "betas", "eps", "weight_decay")
SHARED = "model.shared."
"""The name prefix of DiLoCo's weights of the last sync step, which only `titan`'s own format stores."""
OUTER = "optimizer.outer."


def parameter_names(trainer: TitanReplica) -> dict[torch.Tensor, str]:
    """Returns names that depend neither on activation checkpointing nor on the pipeline's stages."""
    parameters = (item for part in trainer.engine.model_parts for item in part.named_parameters())
    return {parameter: upstream.canonical_fqn(name) for name, parameter in parameters}


def tensors(trainer: TitanReplica, with_shared: bool) -> dict[str, torch.Tensor]:
    """Returns the weights, the state of the inner and outer optimizers, and optionally DiLoCo's shared weights."""
    parts = fragments(trainer.sync)
    optimizers = {"inner": trainer.state.optimizers, "outer": [part.outer_optimizer for part in parts]}
    result = named_tensors(parameter_names(trainer), optimizers)
    if with_shared:
        for part in parts:
            for name, tensor in part.original_parameters.items():
                result[f"{SHARED}{upstream.canonical_fqn(name)} of fragment {part.index}"] = tensor
    return result


def conditions(trainer: TitanReplica) -> dict[str, str]:
    """Returns the data and the settings of the config. Call it before a state is loaded, which has its own."""
    config = trainer.config
    values = {
        "the dataset": upstream.dataset_name(config.dataloader),
        "the number of training steps": config.training.steps,
        "the sequence length": upstream.seq_len(config),
        "the local batch size": upstream.local_batch(config),
        "the global batch size": getattr(config.training, upstream.GLOBAL_BATCH),
    }
    groups = [group for groups in trainer.state.hyperparameters() for group in groups]
    for key in HYPERPARAMETERS:
        values[f"the optimizer's {key}"] = ", ".join(sorted({str(group[key]) for group in groups if key in group}))
    if config.fault_tolerance.semi_sync_method == "diloco":
        values["the outer learning rate"] = config.fault_tolerance.outer_lr
        values["the outer momentum"] = config.fault_tolerance.outer_momentum
    if isinstance(config.dataloader, TextLoader.Config):
        tokens = read_tokens(Path(config.dataloader.dataset_path or "."), trainer.tokenizer)  # the loader shares them
        values["the training text"] = f"#{zlib.crc32(tokens.numpy()):08x}"
        values["the seed of the data"] = config.dataloader.seed
    if isinstance(config.dataloader, FileLoader.Config):
        sizes = [(file.name, file.size) for file in config.dataloader.data_files()]
        values["the dataset"] = upstream.dataset_name(config.dataloader.replaced)  # as earlier releases have it
        values["the list of data files and sizes"] = f"#{zlib.crc32(ascii(sizes).encode()):08x}"
        values["the column of the data"] = config.dataloader.column
        values["the seed of the data"] = config.dataloader.seed
    return {name: str(value) for name, value in values.items()}
