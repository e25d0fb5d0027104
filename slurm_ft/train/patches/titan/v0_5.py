"""What differs in torchtitan 0.5 from the other versions with a training engine. engine/ has the rest.

before_0_5.py and v0_3.py document the names that have no docstring here.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from torchtitan.components.checkpointer import MODEL
from torchtitan.components.checkpointer.base import export_state_dict
from torchtitan.components.data.balancing import GlobalBalancer
from torchtitan.models.common.rope import Llama3ScalingConfig
from torchtitan.observability import metrics, profiler
from torchtitan.training_engine import ForwardBackwardResult

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap

# -- configs

RENAMED = {
    "training.max_context_length": "model.max_context_length",
    "training.dtype": "precision.dtype",
    "training.mixed_precision_param": "precision.param_dtype",
    "training.mixed_precision_reduce": "precision.reduce_dtype",
    "training.enable_cpu_offload": "parallelism.fsdp_enable_cpu_offloading",
    "training.disable_cuda_graphs": "training.disable_accelerator_graphs",
    "training.cuda_graph_per_microbatch_group": "training.accelerator_graph_per_microbatch_group",
    "optim.enable_cuda_graph": "optim.enable_accelerator_graph",
    "model.local_compile_regions": "model.local_compile.regions",
    "profiler.save_traces_folder": "profiler.trace.save_folder",
    "profiler.profile_freq": "profiler.trace.freq",
    "profiler.profiler_": "profiler.trace.",
    "profiler.save_memory_snapshot_folder": "profiler.memory_snapshot.save_folder",
    "profiler.memory_snapshot_": "profiler.memory_snapshot.",
}
"""The names of fields, or their beginnings, by those of 0.4."""
SWITCHES = {
    "profiler.enable_profiling": ("profiler.trace", profiler.KinetoTraceProfiler.Config),
    "profiler.enable_memory_snapshot": ("profiler.memory_snapshot", profiler.MemorySnapshotProfiler.Config),
    "metrics.enable_tensorboard": ("metrics.loggers", metrics.TensorBoardLogger.Config),
    "metrics.enable_wandb": ("metrics.loggers", metrics.WandBLogger.Config),
}
"""The flags of 0.4 that have become an optional section or an item of a list: its field, and its class."""
WITHOUT_GRAPHS: dict[str, Any] = {"profiler.kernel_spans": None}
"""What else must be off if graphs are."""


def check_config(config: Any) -> None:
    """Raises ValueError for a feature of this version that replicas cannot use."""
    if any(getattr(each, "moment_cpu_offload_fraction", 0) for each in config.optim.optimizer.optimizers):
        raise ValueError("a restart would move offloaded moments to the GPU; set moment_cpu_offload_fraction to 0")
    exchanges_batches = isinstance(getattr(config.dataloader, "balancer", None), GlobalBalancer.Config)
    if exchanges_batches:
        raise ValueError("`titan` reopens the loaders of single ranks, so GlobalBalancer would hang; use LocalBalancer")


def packing_extras(loader: Any) -> list[str]:
    defaults = {"balancer": None, "per_sample_pad_multiple": 1}
    return [name for name, default in defaults.items() if getattr(loader, name, default) != default]


def rope_scaling(rope: Any) -> dict[str, Any] | None:
    if rope.scaling is None:
        return None
    settings = dataclasses.asdict(rope.scaling)
    if isinstance(rope.scaling, Llama3ScalingConfig):
        return {"rope_type": "llama3", **settings}
    settings["original_max_position_embeddings"] = settings.pop("original_seq_len")
    return {"rope_type": "yarn", **settings}


def rope_fields(scaling: dict[str, Any] | None) -> dict[str, Any]:
    if not scaling:
        return {"scaling": None}
    names = (item.name for item in dataclasses.fields(Llama3ScalingConfig))
    return {"scaling": Llama3ScalingConfig(**{name: scaling[name] for name in names})}


# -- training


def load_unsaved_weights(checkpointer: Any) -> None:
    """Loads the frozen weights that `model_param_checkpoint_type_map` leaves out of checkpoints."""
    frozen = checkpointer._resume_base_model_view
    if frozen is not None:
        path, from_hf = checkpointer._resolve_base()
        is_quantized = from_hf and checkpointer.initial_load_in_hf_quantized
        checkpointer._load_checkpoint({MODEL: frozen}, path, from_hf=from_hf, from_quantized=is_quantized)


def cast_for_export(state: dict[str, Any], dtype: Any, model: Any) -> dict[str, Any]:
    return dict(export_state_dict(state, dtype=dtype, model_parts=[model]))


def joined_result(loss: Any, loss_metrics: list[Any], results: list[Any]) -> Any:
    """Returns a result of forward_backward() that stands for the work of all `results`."""
    return ForwardBackwardResult(loss, loss_metrics, num_flops=sum(result.num_flops for result in results))


# -- metrics


class MetricsProcessor(metrics.MetricsProcessor):  # type: ignore[misc]
    def __init__(self, config: Any, *, dump_folder: str, **arguments: Any) -> None:
        loggers = [self._substitute(given, config, dump_folder) for given in config.loggers]
        super().__init__(dataclasses.replace(config, loggers=loggers), dump_folder=dump_folder, **arguments)
        self.config = config
        self.loggers: list[Any] = [logger for logger in self.loggers if logger is not None]

    def _substitute(self, given: Any, config: Any, dump_folder: str) -> Any:
        """Returns what builds the logger of the config `given`. Only those of TensorBoard and W&B are replaced."""

        def build(*, log_dir: str, config_dict: Any, tag: str | None) -> Any:
            def start(folder: str) -> Any:
                return given.build(log_dir=folder, config_dict=config_dict, tag=tag)

            if type(given) is metrics.TensorBoardLogger.Config:
                return self.open_tensorboard(config, dump_folder, tag)
            if type(given) is metrics.WandBLogger.Config:
                return self.open_wandb(config, dump_folder, start)
            return start(log_dir)

        return SimpleNamespace(metrics_rank_only=given.metrics_rank_only, build=build)


@applying("loss_reporting")
def wrap_metrics_log(processor: Any, wrapper: Callable[..., None]) -> None:
    @wrap("loss_reporting", processor, "log_async")
    def log_at_once(original: Any, *args: Any, **kwargs: Any) -> None:
        wrapper(original, *args, **kwargs)
        processor.flush()  # the wrapper has waited for the loss anyway, and this rank may not live to the next step
