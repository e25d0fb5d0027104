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
from torchtitan.experiments.torchft.diloco import fragment_llm
from torchtitan.experiments.torchft.optimizer import TorchFTOptim, TorchFTOptimizersContainer
from torchtitan.models import llama3
from torchtitan.models.common.linear import Linear
from torchtitan.trainer import Trainer

from slurm_ft.train.patches import titan
from slurm_ft.train.patches.titan.fields import component_class, convert, read, write
from slurm_ft.train.patches.titan.v0_5.checkpoint import CheckpointManager
from slurm_ft.train.patches.titan.v0_5.data import set_dataset_path
from slurm_ft.train.patches.titan.v0_5.trainer import Clipper

CONTEXT_LENGTH = "model.max_context_length"
GLOBAL_BATCH = "num_tokens_per_train_step"
BATCH_UNIT = "tokens"
"""The field of `training` with the size of a training step, and its unit. Checkpoints record sizes in that unit."""

# Values by dotted field.
WITHOUT_GRAPHS: dict[str, Any] = {
    "training.disable_accelerator_graphs": True,
    "training.accelerator_graph_per_microbatch_group": False,
    "optim.enable_accelerator_graph": False,
    "profiler.kernel_spans": None,
}
WITHOUT_GPU: dict[str, Any] = {"parallelism.fsdp_enable_cpu_offloading": False, "model.local_compile.regions": []}


def field_name(path: str) -> str:
    """Returns what the installed version calls a dotted field of 0.5."""
    return path


def get_field(config: Any, path: str) -> Any:
    """Returns a dotted field by its name in 0.5."""
    return read(config, titan.upstream.field_name(path))


def set_field(config: Any, path: str, value: Any) -> None:
    """Sets a dotted field by its name in 0.5."""
    write(config, titan.upstream.field_name(path), value)


def load_config(function: Callable[..., Any], seq_len: int | None) -> Any:
    """Returns the config of a config function, with this sequence length unless it is None."""
    if seq_len is not None and "seq_len" in inspect.signature(function).parameters:
        return function(seq_len=seq_len)
    config = function()
    if isinstance(config, Trainer.Config) and seq_len not in (None, get_field(config, CONTEXT_LENGTH)):
        raise ValueError("the model is built for one length, so --seq-len needs a `seq_len` parameter in the function")
    return config


def debug_config(seq_len: int) -> Any:
    """Returns the debug config of torchtitan's torchft experiment, without validation."""
    return importlib.import_module("torchtitan_recipes.tests.torchft.llama3").llama3_torchft_debugmodel(seq_len)


def small_8b_config(seq_len: int, data: str) -> Any:
    """Returns llama3_8b with the debug model, and the directory `data` in place of C4."""
    config = importlib.import_module("torchtitan_recipes.models.llama3").llama3_8b(seq_len)
    config.model = llama3.build_model_config("debugmodel", seq_len=seq_len, parallelism=config.parallelism)
    set_dataset_path(config.dataloader, data)
    return config


def llama_config(seq_len: int, rope: dict[str, Any], **sizes: Any) -> Any:
    """Returns llama3_8b with layers of these sizes, and with these fields of their RoPE changed."""
    config = importlib.import_module("torchtitan_recipes.models.llama3").llama3_8b(seq_len)
    config.model.layers = llama3.flavors._build_llama3_layers(
        rope=dataclasses.replace(config.model.layers[0].attention.rope, **rope),
        attn_backend="varlen",
        enable_sp=config.parallelism.enable_sequence_parallel,
        **sizes,
    )
    return config


def unfuse_accumulation(model: Any) -> bool:
    """Leaves the accumulation of gradients to autograd, as a CPU needs. Returns whether that is a change."""
    # The fused form multiplies bfloat16 matrices into a float32 gradient, for which torch has only GPU kernels.
    fused = [linear for _, linear, _, _ in model.traverse(Linear.Config) if linear.inplace_wgrad_accum]
    for linear in fused:
        linear.inplace_wgrad_accum = False
    return bool(fused)


def disable_traces(config: Any) -> None:
    """Turns off the profiler's traces."""
    config.profiler.trace = None


def start_from(config: Any, path: str) -> None:
    """Makes a stock config load its initial weights, without turning on torchtitan's periodic checkpoints."""
    config.checkpointer = CheckpointManager.Config(load_only=True, initial_load_path=path)


def replica_sections(config: Any, checkpoint: Callable[[Any], Any]) -> dict[str, Any]:
    """Returns the sections that differ in the config of a replica. `checkpoint` converts that section."""
    optim = config.optim
    if type(optim) is Optim.Config:
        optim = convert(TorchFTOptim.Config, optim)
    if type(optim.optimizer) is TorchFTOptimizersContainer.Config:
        optim = dataclasses.replace(optim, optimizer=convert(OptimizersContainer.Config, optim.optimizer))
    if type(optim.gradient_clipper) is GradientClipper.Config:
        optim = dataclasses.replace(optim, gradient_clipper=Clipper.Config())
    return {"optim": optim, "checkpointer": checkpoint(config.checkpointer or CheckpointManager.Config(enable=False))}


def model_config(config: Any) -> Any:
    """Returns the model's section, of a stock config too."""
    return config.model


def fragment_function(config: Any) -> Any:
    """Returns torchtitan's function that splits the config's model into DiLoCo's fragments."""
    return getattr(component_class(config.model), "_fragment", fragment_llm)


def seq_len(config: Any) -> int:
    return int(get_field(config, CONTEXT_LENGTH))


def chunked_length(config: Any) -> int:
    """Returns the size of the dimension that the chunked loss splits, without context parallelism."""
    return int(config.training.num_tokens_per_microbatch_per_dp_rank)


def microbatches(config: Any) -> int:
    """Returns the number of microbatches in one accumulation step."""
    return int(config.parallelism.num_pp_microbatches) if config.parallelism.pipeline_parallel_degree > 1 else 1


def local_batch(config: Any) -> int:
    """Returns what one data-parallel rank trains in one accumulation step, in BATCH_UNIT."""
    return chunked_length(config) * microbatches(config)


def local_tokens(config: Any) -> int:
    """Returns `local_batch` in tokens."""
    return local_batch(config)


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
    """Returns False for a config that only writes a seed checkpoint or simulates communication."""
    return not config.create_seed_checkpoint and config.comm.backend == "default"


def parallel_dims(parallelism: Any, ranks: int) -> Any:
    parallelism = dataclasses.replace(parallelism, save_parallelism_folder=None)
    return ParallelismContext.from_config(parallelism, DistributedTopology(ranks), dump_folder="")


def check_config(config: Any) -> None:
    """Runs the checks that torchtitan would only make while it builds the trainer."""
    dataclasses.replace(config)  # the constructor validates
    tolerance = config.fault_tolerance
    loader = config.dataloader
    if config.optim.ema is not None:
        raise ValueError("`titan` neither heals nor saves the averaged weights of optim.ema; set it to None")
    if tolerance.group_size > 1 and isinstance(loader, GrainDataLoader.Config) and not loader.repeat:
        raise ValueError("its data loader needs dataloader.repeat to shard the data over replicas")
    titan.upstream.check_features(config)


def check_features(config: Any) -> None:
    """Refuses the features of this version that replicas cannot use."""
    from torchtitan.components.data.balancing import GlobalBalancer

    if any(getattr(each, "moment_cpu_offload_fraction", 0) for each in config.optim.optimizer.optimizers):
        raise ValueError("a restart would move offloaded moments to the GPU; set moment_cpu_offload_fraction to 0")
    exchanges_batches = isinstance(getattr(config.dataloader, "balancer", None), GlobalBalancer.Config)
    if exchanges_batches:
        raise ValueError("`titan` reopens the loaders of single ranks, so GlobalBalancer would hang; use LocalBalancer")


def workarounds(config: Any, ranks: int) -> list[tuple[str, Any, str]]:
    """Returns the changes without which this version fails in a replica of `ranks`: a field, its value and a reason."""
    return []
