"""What torchtitan 0.3 and 0.4 have in common, and 0.5 has changed. v0_3.py documents these names."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import require, wrap

LLAMA_SCALING = {
    "factor": "scaling_factor",
    "low_freq_factor": "low_freq_factor",
    "high_freq_factor": "high_freq_factor",
    "original_max_position_embeddings": "original_max_position_embeddings",
}
"""torchtitan's names for the RoPE settings of transformers."""


def rope_scaling(rope: Any) -> dict[str, Any] | None:
    """Returns the `rope_scaling` of transformers for a RoPE config."""
    if rope.scaling == "none":
        return None
    if rope.scaling == "llama":
        return {"rope_type": "llama3"} | {theirs: getattr(rope, ours) for theirs, ours in LLAMA_SCALING.items()}
    return {
        "rope_type": "yarn",
        "factor": rope.rope_factor,
        "beta_fast": rope.beta_fast,
        "beta_slow": rope.beta_slow,
        "truncate": rope.truncate,
        "original_max_position_embeddings": rope.original_seq_len,
    }


def rope_fields(scaling: dict[str, Any] | None) -> dict[str, Any]:
    """Returns the fields of a RoPE config for Llama 3's `rope_scaling` of transformers, or for none."""
    if not scaling:
        return {"scaling": "none"}
    return {"scaling": "llama"} | {ours: scaling[theirs] for theirs, ours in LLAMA_SCALING.items()}


def cast_for_export(state: dict[str, Any], dtype: Any, model: Any) -> dict[str, Any]:
    """Returns a part of the model's state in the dtypes that torchtitan exports for `export_dtype`."""
    return {name: tensor.to(dtype) if tensor.is_floating_point() else tensor for name, tensor in state.items()}


def with_own_loggers(metrics: Any) -> Any:
    """Returns the MetricsProcessor of the module `metrics`, with loggers from `open_tensorboard` and `open_wandb`."""

    class MetricsProcessor(metrics.MetricsProcessor):  # type: ignore[misc]
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            with applying("metric_loggers"):
                require(super(), "_build_metric_logger")
            super().__init__(*args, **kwargs)

        def _build_metric_logger(self, *, config: Any, pp_schedule: str, dump_folder: str, **options: Any) -> Any:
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

    return MetricsProcessor


@applying("loss_reporting")
def wrap_metrics_log(processor: Any, wrapper: Callable[..., None]) -> None:
    """Routes the logging of a training step through `wrapper(original, step, loss, ..., extra_metrics=...)`."""
    wrap("loss_reporting", processor, "log")(wrapper)
