"""What differs in torchtitan 0.4. v0_5.py documents these names."""

from __future__ import annotations

from typing import Any

from torchtitan.observability import metrics
from torchtitan.training_engine import ForwardBackwardResult

from slurm_ft.train.patches.titan.before_0_5 import cast_for_export as cast_for_export
from slurm_ft.train.patches.titan.before_0_5 import rope_fields as rope_fields
from slurm_ft.train.patches.titan.before_0_5 import rope_scaling as rope_scaling
from slurm_ft.train.patches.titan.before_0_5 import with_own_loggers
from slurm_ft.train.patches.titan.before_0_5 import wrap_metrics_log as wrap_metrics_log

RENAMED: dict[str, str] = {}
SWITCHES: dict[str, Any] = {}
WITHOUT_GRAPHS: dict[str, Any] = {}

MetricsProcessor = with_own_loggers(metrics)


def check_config(config: Any) -> None:
    pass


def packing_extras(loader: Any) -> list[str]:
    return []


def load_unsaved_weights(checkpointer: Any) -> None:
    pass


def joined_result(loss: Any, loss_metrics: list[Any], results: list[Any]) -> Any:
    return ForwardBackwardResult(loss, loss_metrics)
