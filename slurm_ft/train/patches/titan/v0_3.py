"""The interface for torchtitan 0.3, which has no training engine, token batches or recipes. v0_5/ documents it."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
from collections.abc import Callable, Iterable, Mapping
from types import SimpleNamespace
from typing import Any

import torch
from torch.distributed.tensor import DTensor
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
from torchtitan.hf_datasets import text_datasets
from torchtitan.hf_datasets.text_datasets import ChatDataLoader, HuggingFaceTextDataLoader
from torchtitan.models import llama3
from torchtitan.models.common.attention import FlexAttention, ScaledDotProductAttention, VarlenAttention
from torchtitan.tools.logging import init_logger as init_logger
from torchtitan.trainer import Trainer as StockTrainer

from slurm_ft.train.patches.datasets import FILE_FORMATS
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.titan import v0_4
from slurm_ft.train.patches.titan.earlier_names import RENAMED_IN_0_4, name_before
from slurm_ft.train.patches.titan.fields import convert, read, write
from slurm_ft.train.patches.titan.v0_4 import OwnLoggers as OwnLoggers
from slurm_ft.train.patches.titan.v0_4 import cast_for_export as cast_for_export
from slurm_ft.train.patches.titan.v0_4 import disable_traces as disable_traces
from slurm_ft.train.patches.titan.v0_4 import rope_fields as rope_fields
from slurm_ft.train.patches.titan.v0_4 import rope_scaling as rope_scaling
from slurm_ft.train.patches.titan.v0_4 import wrap_metrics_log as wrap_metrics_log
from slurm_ft.train.patches.torch import accept_microbatches
from slurm_ft.train.patches.wrapping import assign, replace, wrap, wrapped

DATA_MESH = "batch"
GLOBAL_BATCH = "global_batch_size"
BATCH_UNIT = "sequences"
WITHOUT_GRAPHS: dict[str, Any] = {"training.disable_accelerator_graphs": True}
WITHOUT_GPU: dict[str, Any] = {"parallelism.fsdp_enable_cpu_offloading": False}


# -- configs


def field_name(path: str) -> str:
    if path == "activation_remat":
        return "activation_checkpoint"
    return name_before(RENAMED_IN_0_4, v0_4.field_name(path))


def get_field(config: Any, path: str) -> Any:
    return read(config, field_name(path))


def set_field(config: Any, path: str, value: Any) -> None:
    write(config, field_name(path), value)


def load_config(function: Callable[..., Any], seq_len: int | None) -> Any:
    config = function()
    if seq_len is not None and isinstance(config, StockTrainer.Config):
        config.training.seq_len = seq_len
    return config


def debug_config(seq_len: int) -> Any:
    from torchtitan.experiments.torchft.llama3.config_registry import llama3_torchft_debugmodel

    config = load_config(llama3_torchft_debugmodel, seq_len)
    config.validator.enable = False
    return config


def small_8b_config(seq_len: int, data: str) -> Any:
    from torchtitan.models.llama3.config_registry import llama3_8b

    config = load_config(llama3_8b, seq_len)
    config.model_spec = llama3.model_registry("debugmodel")
    config.validator.steps = 8
    config.dataloader.dataset_path = config.validator.dataloader.dataset_path = data
    return config


def llama_config(seq_len: int, rope: dict[str, Any], **sizes: Any) -> Any:
    from torchtitan.models.llama3.config_registry import llama3_8b

    config = load_config(llama3_8b, seq_len)
    model = config.model_spec.model
    changed = dataclasses.replace(model.layers[0].attention.rope, **rope)
    model.layers = llama3._build_llama3_layers(rope=changed, attn_backend="flex", **sizes)
    return config


def start_from(config: Any, path: str) -> None:
    config.checkpoint = CheckpointManager.Config(enable=True, load_only=True, initial_load_path=path)


def expert_width(moe: Any) -> int:
    return int(moe.routed_experts.inner_experts.hidden_dim)


def replica_sections(config: Any, checkpoint: Callable[[Any], Any]) -> dict[str, Any]:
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
    parser = ConfigManager()
    with applying("config_parser"):
        replace("config_parser", parser, "_load_config", lambda args: (config, args))
    return parser.parse_args(arguments)


def model_config(config: Any) -> Any:
    return config.model_spec.model


def state_dict_adapter(config: Any) -> Any:
    return config.model_spec.state_dict_adapter


def fragment_function(config: Any) -> Any:
    return config.model_spec.fragment_fn


def seq_len(config: Any) -> int:
    return int(config.training.seq_len)


def chunked_length(config: Any) -> int:
    return seq_len(config)


def local_batch(config: Any) -> int:
    return int(config.training.local_batch_size)


def local_tokens(config: Any) -> int:
    return local_batch(config) * seq_len(config)


def set_batch_size(config: Any, sequences: int) -> None:
    config.training.local_batch_size = sequences


def set_learning_rate(config: Any, rate: float) -> None:
    for group in config.optimizer.param_groups:
        group.optimizer_kwargs["lr"] = rate


def validates(config: Any) -> bool:
    return bool(config.validator.enable)


def trains(config: Any) -> bool:
    return not config.checkpoint.create_seed_checkpoint and config.comm.mode not in ("fake_backend", "local_tensor")


def parallel_dims(parallelism: Any, ranks: int) -> Any:
    try:
        return ParallelDims.from_config(parallelism, ranks)
    except AssertionError as error:
        raise ValueError(error) from None


def check_config(config: Any) -> None:
    copy.deepcopy(config.model_spec.model).update_from_config(config=config)


def workarounds(config: Any, ranks: int) -> list[tuple[str, Any, str]]:
    uses_types = ranks > 1 or config.debug.spmd_typechecking
    if uses_types and config.parallelism.spmd_backend == "spmd_types":
        return [("parallelism.spmd_backend", "partial_dtensor", "FSDP in torch 2.13 does not support spmd_types")]
    return []


def use_sdpa(model: Any) -> str:
    masked = list(model.traverse((FlexAttention.Config, VarlenAttention.Config)))
    for _, _, attention, name in masked:
        setattr(attention, name, ScaledDotProductAttention.Config())
    return "causal SDPA, without document masks" if masked else ""


def unfuse_accumulation(model: Any) -> bool:
    return False


# -- data


LOADER_ARGUMENTS = {"snapshot_every_n_steps": 1}
LIMITS_DOCUMENTS = False


@applying("token_buffers")
def _patch_token_buffers() -> None:
    """Makes torchtitan's datasets copy their token buffers into their state.

    A data loader worker pickles the state in another thread, while the dataset appends the next document.
    """

    def state_dict(original: Any, self: Any) -> dict[str, Any]:
        return {key: copy.copy(value) for key, value in original(self).items()}

    for dataset in (text_datasets.HuggingFaceTextDataset, text_datasets.ChatDataset):
        wrap("token_buffers", dataset, "state_dict")(state_dict)


_patch_token_buffers()


def set_dataset_path(loader: Any, path: str) -> None:
    loader.dataset_path = path


def reads_plain_text(loader: Any, split: str) -> bool:
    if type(loader) is not HuggingFaceTextDataLoader.Config:
        return False
    if split == "validation":
        return loader.dataset == "c4_validation" and not loader.dataset_path
    return loader.dataset in ("c4", "c4_test")


def packing_extras(loader: Any) -> list[str]:
    return []


def chat_function(loader: Any) -> Callable[[Any], Any] | None:
    return loader.sample_processor if type(loader) is ChatDataLoader.Config else None


def reads_repository(loader: Any) -> bool:
    return loader.dataset_path not in FILE_FORMATS


def subset(loader: Any) -> Any:
    return loader.load_dataset_kwargs.get("name")


def set_data_files(loader: Any, kind: str, paths: list[str], **options: str) -> None:
    loader.dataset_path = kind
    loader.load_dataset_kwargs = {"split": "train", **loader.load_dataset_kwargs, "data_files": paths, **options}


def dataset_name(loader: Any) -> str:
    return str(loader.dataset)


def repeats(loader: Any) -> bool:
    return bool(getattr(loader, "infinite", False))


def batch_shape(arguments: Mapping[str, Any]) -> tuple[int, int]:
    return arguments["local_batch_size"], arguments["seq_len"]


def make_batch(inputs: Any, positions: Any, labels: Any) -> Any:
    return {"input": inputs, "positions": positions}, labels


class Packer:
    def __init__(self, loader: Any, arguments: Mapping[str, Any]) -> None:
        self._rows, self._length = batch_shape(arguments)

    def room(self, tokens: int, segments: int) -> int:
        return 0 if tokens == self._rows * self._length else self._length - tokens % self._length

    def padding(self, tokens: int) -> float:
        return 1 - tokens / (self._rows * self._length)

    def batch(self, segments: list[list[int]]) -> Any:
        inputs = [token for segment in segments for token in segment[:-1]]
        labels = [token for segment in segments for token in segment[1:]]
        positions = [position for segment in segments for position in range(len(segment) - 1)]
        while padding := self.room(len(inputs), 0):
            inputs += [0] * padding
            labels += [IGNORE_INDEX] * padding
            positions += range(padding)
        return make_batch(*(torch.tensor(values).view(self._rows, -1) for values in (inputs, positions, labels)))


# -- checkpoints


def checkpointed(trainer: Any) -> dict[str, Any]:
    return {"dataloader": trainer.dataloader, "states": {"train_state": trainer}}


class CheckpointManager(checkpoint.CheckpointManager):  # type: ignore[misc]
    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(checkpoint.CheckpointManager.Config):  # type: ignore[misc]
        pass

    def load_from(self, path: str) -> None:
        self.dcp_load(self._states_to_load(False), path, from_hf=False, from_quantized=False)

    def is_loading(self, name: str) -> bool:
        return True

    def load_flattened(
        self, state_dict: dict[str, Any], checkpoint_id: str, from_hf: bool, from_quantized: bool
    ) -> None:
        super().dcp_load(state_dict, checkpoint_id, from_hf, from_quantized)

    def dcp_load(self, *args: Any, **kwargs: Any) -> None:
        self.load_flattened(*args, **kwargs)


# -- training


def _of_trainer(name: str) -> Any:
    return property(lambda self: getattr(self.trainer, name), lambda self, value: assign(self.trainer, name, value))


class Engine:
    """Has the parts of the trainer that later versions keep in their engine."""

    checkpointer = _of_trainer("checkpointer")
    device = _of_trainer("device")
    model_config = _of_trainer("model_config")
    model_parts = _of_trainer("model_parts")
    ntokens_seen = _of_trainer("ntokens_seen")
    parallelism_context = _of_trainer("parallel_dims")
    pp_has_last_stage = _of_trainer("pp_has_last_stage")

    def __init__(self, trainer: Trainer) -> None:
        self.trainer = trainer

    @property
    def optim(self) -> Any:
        """The trainer, for its `optimizers` and `lr_schedulers`."""
        return self.trainer

    def forward_backward(self, *, microbatch_groups: list[Any], global_loss_token_counts: Any, **_: Any) -> Any:
        losses = []
        for group in microbatch_groups:
            loss = StockTrainer.forward_backward_step(
                self.trainer, **group, global_valid_tokens=global_loss_token_counts
            ).detach()
            losses.append((loss.to_local() if isinstance(loss, DTensor) else loss).sum())
        return SimpleNamespace(loss=torch.stack(losses).sum())


class Trainer(StockTrainer):  # type: ignore[misc]
    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(StockTrainer.Config):  # type: ignore[misc]
        @property
        def checkpointer(self) -> Any:
            return self.checkpoint

        @property
        def model(self) -> Any:
            return self.model_spec.model

    def __init__(self, config: Config) -> None:
        self.engine = Engine(self)
        self._groups: list[Any] = []  # of the running train_step()
        self._collected_step = 0
        super().__init__(config)
        self.num_pp_microbatches = self.num_pipeline_parallel_microbatches
        if not hasattr(self.metrics_processor, "reset"):
            self.metrics_processor.reset = lambda: None  # its log() does that
        if self.parallel_dims.pp_enabled:
            accept_microbatches(self.pp_schedule)

    def init_distributed(self) -> Any:
        dimensions = super().init_distributed()
        self.on_process_group()
        return dimensions

    def on_process_group(self) -> None:
        pass

    def microbatch_generator(self, loader: Any) -> Any:
        return self.batch_generator(loader)

    def train_step(self, data_iterator: Any) -> None:
        if self.step != self._collected_step:  # the stock loop does this, which a replica does not run
            self._collected_step = self.step
            self.gc_handler.run(self.step)
        self._groups = []
        super().train_step(data_iterator)

    def forward_backward_step(self, *, global_valid_tokens: Any, **group: Any) -> Any:
        """Collects the accumulation steps, and has the engine run all in the last call. The caller adds the losses."""
        self._groups.append(group)
        if len(self._groups) < self.gradient_accumulation_steps:
            return torch.zeros((), device=self.device)
        result = self.engine.forward_backward(
            microbatch_groups=self._groups,
            global_loss_token_counts=global_valid_tokens,
            global_routing_token_counts=global_valid_tokens,
        )
        return result.loss


def pass_result(trainer: Any, loss: Any, results: list[Any], has_metrics: bool) -> Any:
    return SimpleNamespace(loss=loss)


def around_clipping(trainer: Any, wrapper: Callable[..., Any]) -> contextlib.AbstractContextManager[None]:
    return wrapped("stock_clipping", dist_utils, "clip_grad_norm_", wrapper)


class ReplayMismatch(RuntimeError):
    """Never raised, because 0.3 has no replayer."""


def replayed_steps(config: Any) -> float:
    return 0


def replaying(trainer: Any, is_on: bool) -> contextlib.AbstractContextManager[None]:
    return contextlib.nullcontext()


def expert_counts(modules: Iterable[Any]) -> list[Any]:
    return [
        module.tokens_per_expert_E
        for module in modules
        if hasattr(module, "tokens_per_expert_E") and module.load_balance_coeff is not None
    ]
