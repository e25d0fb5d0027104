"""The parts of torchtitan 0.3 that differ later. Functions raise ValueError for a config that they cannot handle."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torchtitan.components import checkpoint
from torchtitan.components import metrics as metrics
from torchtitan.components.checkpoint_utils import canonical_fqn as canonical_fqn
from torchtitan.components.checkpoint_utils import init_optim_state as init_optim_state
from torchtitan.components.dataloader import BaseDataLoader as BaseDataLoader
from torchtitan.components.dataloader import DataloaderExhaustedError as DataloaderExhaustedError
from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.components.optimizer import OptimizersContainer
from torchtitan.config import ConfigManager
from torchtitan.distributed import ParallelDims
from torchtitan.distributed import utils as dist_utils
from torchtitan.experiments.torchft.config.job_config import FaultTolerantModelSpec
from torchtitan.experiments.torchft.diloco import fragment_llm
from torchtitan.experiments.torchft.optimizer import TorchFTOptimizersContainer
from torchtitan.hf_datasets.text_datasets import ChatDataLoader, HuggingFaceTextDataLoader
from torchtitan.models import llama3
from torchtitan.models.common.attention import FlexAttention, ScaledDotProductAttention, VarlenAttention
from torchtitan.tools.logging import init_logger as init_logger
from torchtitan.trainer import Trainer as Trainer

from slurm_ft.train.patches.datasets import FILE_FORMATS
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.titan.before_0_5 import cast_for_export as cast_for_export
from slurm_ft.train.patches.titan.before_0_5 import rope_fields as rope_fields
from slurm_ft.train.patches.titan.before_0_5 import rope_scaling as rope_scaling
from slurm_ft.train.patches.titan.before_0_5 import with_own_loggers
from slurm_ft.train.patches.titan.before_0_5 import wrap_metrics_log as wrap_metrics_log
from slurm_ft.train.patches.titan.fields import convert, read, write
from slurm_ft.train.patches.torchtitan import patch_token_buffers
from slurm_ft.train.patches.wrapping import replace, wrapped

DATA_MESH = "batch"
GLOBAL_BATCH = "global_batch_size"
BATCH_UNIT = "sequences"
"""The field of `training` with the size of a training step, and its unit."""
ACTIVATION_CHECKPOINT = "activation_checkpoint"
LOADER_ARGUMENTS = {"snapshot_every_n_steps": 1}
"""Lets a data loader return its state after any batch."""

# Values by dotted field.
WITHOUT_GRAPHS: dict[str, Any] = {"training.disable_cuda_graphs": True}
WITHOUT_GPU: dict[str, Any] = {"training.enable_cpu_offload": False}

patch_token_buffers()


# -- configs


def field_name(path: str) -> str:
    """Returns what this version calls a dotted field of an earlier one."""
    return path


get_field = read
set_field = write
"""These take such a name of an earlier version too."""


def load_config(function: Callable[..., Any], seq_len: int | None) -> Any:
    """Returns the config of a config function, with this sequence length unless it is None."""
    config = function()
    if seq_len is not None and isinstance(config, Trainer.Config):
        config.training.seq_len = seq_len
    return config


def debug_config(seq_len: int) -> Any:
    """Returns the debug config of torchtitan's torchft experiment, without validation."""
    from torchtitan.experiments.torchft.llama3.config_registry import llama3_torchft_debugmodel

    config = load_config(llama3_torchft_debugmodel, seq_len)
    config.validator.enable = False
    return config


def small_8b_config(seq_len: int, data: str) -> Any:
    """Returns llama3_8b with the debug model, and the directory `data` in place of C4."""
    from torchtitan.models.llama3.config_registry import llama3_8b

    config = load_config(llama3_8b, seq_len)
    config.model_spec = llama3.model_registry("debugmodel")
    config.validator.steps = 8
    config.dataloader.dataset_path = config.validator.dataloader.dataset_path = data
    return config


def llama_config(seq_len: int, rope: dict[str, Any], **sizes: Any) -> Any:
    """Returns llama3_8b with layers of these sizes, and with these fields of their RoPE changed."""
    from torchtitan.models.llama3.config_registry import llama3_8b

    config = load_config(llama3_8b, seq_len)
    model = config.model_spec.model
    changed = dataclasses.replace(model.layers[0].attention.rope, **rope)
    model.layers = llama3._build_llama3_layers(rope=changed, attn_backend="flex", **sizes)
    return config


def start_from(config: Any, path: str) -> None:
    """Makes a stock config load its initial weights, without turning on torchtitan's periodic checkpoints."""
    config.checkpoint = CheckpointManager.Config(enable=True, load_only=True, initial_load_path=path)


def expert_width(moe: Any) -> int:
    return int(moe.routed_experts.inner_experts.hidden_dim)


def replica_sections(config: Any, checkpoint: Callable[[Any], Any]) -> dict[str, Any]:
    """Returns the sections that differ in the config of a replica. `checkpoint` converts that section."""
    spec = config.model_spec
    optimizer = config.optimizer
    if type(optimizer) is TorchFTOptimizersContainer.Config:
        optimizer = convert(OptimizersContainer.Config, optimizer)
    return {
        "model_spec": convert(FaultTolerantModelSpec, spec, fragment_fn=getattr(spec, "fragment_fn", fragment_llm)),
        "optimizer": optimizer,
        "checkpoint": checkpoint(config.checkpoint),
    }


def parse_overrides(config: Any, arguments: list[str]) -> Any:
    """Returns `config` with torchtitan's command-line options applied."""
    parser = ConfigManager()
    with applying("config_parser"):
        replace("config_parser", parser, "_load_config", lambda args: (config, args))
    return parser.parse_args(arguments)


def model_config(config: Any) -> Any:
    return config.model_spec.model


def seq_len(config: Any) -> int:
    return int(config.training.seq_len)


def chunked_length(config: Any) -> int:
    """Returns the size of the dimension that the chunked loss splits, without context parallelism."""
    return seq_len(config)


def local_batch(config: Any) -> int:
    """Returns what one data-parallel rank trains in one accumulation step, in BATCH_UNIT."""
    return int(config.training.local_batch_size)


def set_batch_size(config: Any, sequences: int) -> None:
    config.training.local_batch_size = sequences


def set_learning_rate(config: Any, rate: float) -> None:
    for group in config.optimizer.param_groups:
        group.optimizer_kwargs["lr"] = rate


def validates(config: Any) -> bool:
    return bool(config.validator.enable)


def trains(config: Any) -> bool:
    """Returns False for a config that only writes a seed checkpoint or simulates communication."""
    return not config.checkpoint.create_seed_checkpoint and config.comm.mode not in ("fake_backend", "local_tensor")


def parallel_dims(parallelism: Any, ranks: int) -> Any:
    try:
        return ParallelDims.from_config(parallelism, ranks)
    except AssertionError as error:
        raise ValueError(error) from None


def check_config(config: Any) -> None:
    """Runs the checks that torchtitan would only make while it builds the trainer."""
    copy.deepcopy(config.model_spec.model).update_from_config(config=config)


def use_sdpa(model: Any) -> str:
    """Replaces the attention kernels that need a GPU. Returns a description of the new one, or "" if there was none."""
    masked = list(model.traverse((FlexAttention.Config, VarlenAttention.Config)))
    for _, _, attention, name in masked:
        setattr(attention, name, ScaledDotProductAttention.Config())
    return "causal SDPA, without document masks" if masked else ""


def unfuse_accumulation(model: Any) -> bool:
    """Leaves the accumulation of gradients to autograd, as a CPU needs. Returns whether that is a change."""
    return False


# -- data


LIMITS_DOCUMENTS = False
"""Whether loader configs have `max_num_documents`, after which the rest of a batch is padding."""


def set_dataset_path(loader: Any, path: str) -> None:
    loader.dataset_path = path


def reads_plain_text(loader: Any, split: str) -> bool:
    """Returns whether a loader config is torchtitan's for this split of C4. For validation, from the Hub only."""
    if type(loader) is not HuggingFaceTextDataLoader.Config:
        return False
    if split == "validation":
        return loader.dataset == "c4_validation" and not loader.dataset_path
    return loader.dataset in ("c4", "c4_test")


def packing_extras(loader: Any) -> list[str]:
    """Returns the fields that such a loader config sets, and that a Packer ignores."""
    return []


def chat_function(loader: Any) -> Callable[[Any], Any] | None:
    """Returns what makes messages of a record, if the loader config reads chats through `datasets`."""
    return loader.sample_processor if type(loader) is ChatDataLoader.Config else None


def reads_repository(loader: Any) -> bool:
    """Returns whether a chat loader names a dataset, rather than a format and files."""
    return loader.dataset_path not in FILE_FORMATS


def subset(loader: Any) -> Any:
    """Returns the name of the part of its dataset that a chat loader asks for, or None."""
    return loader.load_dataset_kwargs.get("name")


def set_data_files(loader: Any, kind: str, paths: list[str], **options: str) -> None:
    """Makes a chat loader read these files of one format."""
    loader.dataset_path = kind
    loader.load_dataset_kwargs = {"split": "train", **loader.load_dataset_kwargs, "data_files": paths, **options}


def dataset_name(loader: Any) -> str:
    """Returns a name for the data of a loader config that stays the same when the data is moved."""
    return str(loader.dataset)


def repeats(loader: Any) -> bool:
    """Returns whether the data of a loader config never ends."""
    return bool(getattr(loader, "infinite", False))


def batch_shape(arguments: Mapping[str, Any]) -> tuple[int, int]:
    """Returns the number and length of a batch's sequences, given the arguments that a loader is built with."""
    return arguments["local_batch_size"], arguments["seq_len"]


def make_batch(inputs: Any, positions: Any, labels: Any) -> Any:
    """Returns what a loader yields, from tensors with one row per sequence."""
    return {"input": inputs, "positions": positions}, labels


class Packer:
    """Makes batches of segments: tokens that attend to each other, and one more as the last label."""

    def __init__(self, loader: Any, arguments: Mapping[str, Any]) -> None:
        self._rows, self._length = batch_shape(arguments)

    def room(self, tokens: int, segments: int) -> int:
        """Returns how long the next segment may be, in a batch that holds this much. 0 means that it is full."""
        return 0 if tokens == self._rows * self._length else self._length - tokens % self._length

    def padding(self, tokens: int) -> float:
        """Returns the share of padding in a batch that holds this much."""
        return 1 - tokens / (self._rows * self._length)

    def batch(self, segments: list[list[int]]) -> Any:
        """Pads a batch that is not full."""
        inputs = [token for segment in segments for token in segment[:-1]]
        labels = [token for segment in segments for token in segment[1:]]
        positions = [position for segment in segments for position in range(len(segment) - 1)]
        while padding := self.room(len(inputs), 0):
            inputs += [0] * padding
            labels += [IGNORE_INDEX] * padding
            positions += range(padding)
        return make_batch(*(torch.tensor(values).view(self._rows, -1) for values in (inputs, positions, labels)))


# -- checkpoints and metrics


def checkpointed(trainer: Any) -> dict[str, Any]:
    """Returns the arguments of a CheckpointManager that make it save the trainer's counters and data loader."""
    return {"dataloader": trainer.dataloader, "states": {"train_state": trainer}}


class CheckpointManager(checkpoint.CheckpointManager):  # type: ignore[misc]
    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(checkpoint.CheckpointManager.Config):  # type: ignore[misc]
        pass

    def load_from(self, path: str) -> None:
        """Resumes from the checkpoint at `path`, which may be outside the configured directory."""
        self.dcp_load(self._states_to_load(False), path, from_hf=False, from_quantized=False)

    def is_loading(self, name: str) -> bool:
        """Returns whether the current call of `dcp_load` is for this parameter or buffer."""
        return True


MetricsProcessor = with_own_loggers(metrics)
"""Its subclass creates two of the loggers, in `open_tensorboard` and `open_wandb`. The latter may return None."""


# -- training

ALL_PASSES_AT_ONCE = False
"""Whether one call of forward_backward_step() runs all accumulation steps."""
TOKEN_COUNTS = ("global_valid_tokens",)
"""Its arguments by which losses are divided. The first element of the first belongs to the main loss."""


def pass_result(trainer: Any, loss: Any, results: list[Any], has_metrics: bool) -> Any:
    """Stands in for a call of forward_backward_step() that has this loss, and the work of the calls with `results`.

    `has_metrics` says whether the further metrics of their losses add up to those of the step.
    """
    return loss


def around_clipping(trainer: Any, wrapper: Callable[..., Any]) -> contextlib.AbstractContextManager[None]:
    """Routes the stock clipping through `wrapper(original, ...)`. A config's own may keep a state, and is left out."""
    return wrapped("stock_clipping", dist_utils, "clip_grad_norm_", wrapper)


class ReplayMismatch(RuntimeError):
    """All ranks raise it if replayed passes differ. `rank` is the first to see that, in its `signature_mismatch`."""


def replayed_steps(config: Any) -> float:
    """Returns how many steps torchtitan's `sdc_replayer` checks after a start or a load. 0.3 has none."""
    return 0


def replaying(trainer: Any, is_on: bool) -> contextlib.AbstractContextManager[None]:
    """Makes the replayer check the next call of forward_backward_step(), or skip it, whatever its own schedule."""
    return contextlib.nullcontext()


def expert_counts(modules: Iterable[Any]) -> list[Any]:
    """Returns the counters from which the optimizer step updates the expert biases of these modules."""
    return [
        module.tokens_per_expert_E
        for module in modules
        if hasattr(module, "tokens_per_expert_E") and module.load_balance_coeff is not None
    ]
