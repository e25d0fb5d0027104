"""What differs in torchtitan 0.4. v0_5/ documents these names, and has all others.

v0_3.py uses some of them, so this module imports nothing of torchtitan at its top.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from slurm_ft.train.patches import titan
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.titan.earlier_names import RENAMED_IN_0_5, name_before
from slurm_ft.train.patches.wrapping import require, wrap

WITHOUT_GRAPHS: dict[str, Any] = {
    "training.disable_accelerator_graphs": True,
    "training.accelerator_graph_per_microbatch_group": False,
    "optim.enable_accelerator_graph": False,
}

_LLAMA_SCALING = {
    "factor": "scaling_factor",
    "low_freq_factor": "low_freq_factor",
    "high_freq_factor": "high_freq_factor",
    "original_max_position_embeddings": "original_max_position_embeddings",
}
"""torchtitan's names for the RoPE settings of transformers."""


def field_name(path: str) -> str:
    return name_before(RENAMED_IN_0_5, path)


def former_flags() -> dict[str, tuple[str, type]]:
    return {}


def disable_traces(config: Any) -> None:
    config.profiler.enable_profiling = False


def check_features(config: Any) -> None:
    pass


def load_unsaved_weights(manager: Any) -> None:
    pass


def joined_result(loss: Any, loss_metrics: list[Any], results: list[Any]) -> Any:
    from torchtitan.training_engine import ForwardBackwardResult

    return ForwardBackwardResult(loss, loss_metrics)


def rope_scaling(rope: Any) -> dict[str, Any] | None:
    if rope.scaling == "none":
        return None
    if rope.scaling == "llama":
        return {"rope_type": "llama3"} | {theirs: getattr(rope, ours) for theirs, ours in _LLAMA_SCALING.items()}
    return {
        "rope_type": "yarn",
        "factor": rope.rope_factor,
        "beta_fast": rope.beta_fast,
        "beta_slow": rope.beta_slow,
        "truncate": rope.truncate,
        "original_max_position_embeddings": rope.original_seq_len,
    }


def rope_fields(scaling: dict[str, Any] | None) -> dict[str, Any]:
    if not scaling:
        return {"scaling": "none"}
    return {"scaling": "llama"} | {ours: scaling[theirs] for theirs, ours in _LLAMA_SCALING.items()}


def cast_for_export(state: dict[str, Any], dtype: Any, model: Any) -> dict[str, Any]:
    return {name: tensor.to(dtype) if tensor.is_floating_point() else tensor for name, tensor in state.items()}


class OwnLoggers:
    open_tensorboard: Callable[..., Any]
    open_wandb: Callable[..., Any]

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        with applying("metric_loggers"):
            require(super(), "_build_metric_logger")
        super().__init__(*args, **kwargs)

    def _build_metric_logger(self, *, config: Any, pp_schedule: str, dump_folder: str, **options: Any) -> Any:
        metrics = titan.upstream.metrics
        dimensions = {name: options[name] for name in ("parallel_dims", "parallelism_context") if name in options}
        has_loss = dist.get_rank() == metrics._get_metrics_rank(**dimensions, pp_schedule=pp_schedule)
        tag = options.get("tag")
        loggers = metrics.LoggerContainer()
        if not has_loss and not config.save_for_all_ranks:
            return loggers

        def start_wandb(folder: str) -> Any:
            return metrics.WandBLogger(folder, config_dict=options.get("config_dict"), tag=tag)

        if config.enable_wandb and (wandb := self.open_wandb(config, dump_folder, start_wandb)):
            loggers.add_logger(wandb)
        if config.enable_tensorboard:
            loggers.add_logger(self.open_tensorboard(config, dump_folder, tag))
        return loggers


@applying("loss_reporting")
def wrap_metrics_log(processor: Any, wrapper: Callable[..., None]) -> None:
    wrap("loss_reporting", processor, "log")(wrapper)
