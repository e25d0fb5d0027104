"""Reads and changes torchtitan's configs."""

from __future__ import annotations

import dataclasses
import importlib
import inspect
from collections.abc import Callable
from typing import Any

from torchtitan.components.data import GrainDataLoader
from torchtitan.components.optim import Optim, OptimizersContainer
from torchtitan.components.optim.optim import GradientClipper
from torchtitan.distributed.parallelism_context import DistributedTopology, ParallelismContext
from torchtitan.experiments.torchft.optimizer import TorchFTOptim, TorchFTOptimizersContainer
from torchtitan.models import llama3
from torchtitan.models.common.linear import Linear
from torchtitan.trainer import Trainer

from slurm_ft.train.patches.titan.engine.checkpoint import CheckpointManager
from slurm_ft.train.patches.titan.engine.data import set_dataset_path
from slurm_ft.train.patches.titan.engine.fields import get_field
from slurm_ft.train.patches.titan.engine.release import release
from slurm_ft.train.patches.titan.engine.trainer import Clipper
from slurm_ft.train.patches.titan.fields import convert

CONTEXT_LENGTH = "training.max_context_length"
GLOBAL_BATCH = "num_tokens_per_train_step"
BATCH_UNIT = "tokens"
ACTIVATION_CHECKPOINT = "activation_remat"
WITHOUT_GRAPHS = {
    "training.disable_cuda_graphs": True,
    "training.cuda_graph_per_microbatch_group": False,
    "optim.enable_cuda_graph": False,
    **release.WITHOUT_GRAPHS,
}
WITHOUT_GPU = {"training.enable_cpu_offload": False, "model.local_compile_regions": []}


def load_config(function: Callable[..., Any], seq_len: int | None) -> Any:
    if seq_len is not None and "seq_len" in inspect.signature(function).parameters:
        return function(seq_len=seq_len)
    config = function()
    if isinstance(config, Trainer.Config) and seq_len not in (None, get_field(config, CONTEXT_LENGTH)):
        raise ValueError("the model is built for one length, so --seq-len needs a `seq_len` parameter in the function")
    return config


def debug_config(seq_len: int) -> Any:
    return importlib.import_module("torchtitan_recipes.tests.torchft.llama3").llama3_torchft_debugmodel(seq_len)


def small_8b_config(seq_len: int, data: str) -> Any:
    config = importlib.import_module("torchtitan_recipes.models.llama3").llama3_8b(seq_len)
    config.model = llama3.build_model_config("debugmodel", seq_len=seq_len, parallelism=config.parallelism)
    set_dataset_path(config.dataloader, data)
    return config


def llama_config(seq_len: int, rope: dict[str, Any], **sizes: Any) -> Any:
    config = importlib.import_module("torchtitan_recipes.models.llama3").llama3_8b(seq_len)
    config.model.layers = llama3.flavors._build_llama3_layers(
        rope=dataclasses.replace(config.model.layers[0].attention.rope, **rope),
        attn_backend="varlen",
        enable_sp=config.parallelism.enable_sequence_parallel,
        **sizes,
    )
    return config


def unfuse_accumulation(model: Any) -> bool:
    # The fused form multiplies bfloat16 matrices into a float32 gradient, for which torch has only GPU kernels.
    fused = [linear for _, linear, _, _ in model.traverse(Linear.Config) if linear.inplace_wgrad_accum]
    for linear in fused:
        linear.inplace_wgrad_accum = False
    return bool(fused)


def start_from(config: Any, path: str) -> None:
    config.checkpointer = CheckpointManager.Config(load_only=True, initial_load_path=path)


def expert_width(moe: Any) -> int:
    return int(moe.routed_experts.w2.in_features)


def replica_sections(config: Any, checkpoint: Callable[[Any], Any]) -> dict[str, Any]:
    optim = config.optim
    if type(optim) is Optim.Config:
        optim = convert(TorchFTOptim.Config, optim)
    if type(optim.optimizer) is TorchFTOptimizersContainer.Config:
        optim = dataclasses.replace(optim, optimizer=convert(OptimizersContainer.Config, optim.optimizer))
    if type(optim.gradient_clipper) is GradientClipper.Config:
        optim = dataclasses.replace(optim, gradient_clipper=Clipper.Config())
    return {"optim": optim, "checkpointer": checkpoint(config.checkpointer or CheckpointManager.Config(enable=False))}


def model_config(config: Any) -> Any:
    return config.model


def seq_len(config: Any) -> int:
    return int(get_field(config, CONTEXT_LENGTH))


def chunked_length(config: Any) -> int:
    return int(config.training.num_tokens_per_microbatch_per_dp_rank)


def microbatches(config: Any) -> int:
    """Returns the number of microbatches in one accumulation step."""
    return int(config.parallelism.num_pp_microbatches) if config.parallelism.pipeline_parallel_degree > 1 else 1


def local_batch(config: Any) -> int:
    return chunked_length(config) * microbatches(config)


def set_batch_size(config: Any, sequences: int) -> None:
    if sequences % microbatches(config):
        raise ValueError(f"{sequences} sequences do not divide into {microbatches(config)} pipeline microbatches")
    tokens = sequences // microbatches(config) * seq_len(config)
    loader = config.dataloader
    if loader.max_num_documents and tokens > chunked_length(config):  # otherwise the added tokens would be padding
        loader.max_num_documents = loader.max_num_documents * tokens // chunked_length(config)
    config.training.num_tokens_per_microbatch_per_dp_rank = tokens


def set_learning_rate(config: Any, rate: float) -> None:
    for optimizer in config.optim.optimizer.optimizers:
        optimizer.lr = rate


def validates(config: Any) -> bool:
    return config.validator is not None


def trains(config: Any) -> bool:
    return not config.create_seed_checkpoint and config.comm.backend == "default"


def parallel_dims(parallelism: Any, ranks: int) -> Any:
    parallelism = dataclasses.replace(parallelism, save_parallelism_folder=None)
    return ParallelismContext.from_config(parallelism, DistributedTopology(ranks), dump_folder="")


def check_config(config: Any) -> None:
    dataclasses.replace(config)  # the constructor validates
    tolerance = config.fault_tolerance
    loader = config.dataloader
    if config.optim.ema is not None:
        raise ValueError("`titan` neither heals nor saves the averaged weights of optim.ema; set it to None")
    if tolerance.group_size > 1 and isinstance(loader, GrainDataLoader.Config) and not loader.repeat:
        raise ValueError("its data loader needs dataloader.repeat to shard the data over replicas")
    release.check_config(config)
