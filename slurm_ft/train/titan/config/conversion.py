"""Converts a config of torchtitan's trainer into one of slurm-ft's trainer."""

from __future__ import annotations

import dataclasses
import logging
from typing import Any, get_type_hints

from slurm_ft.train.patches import torchtitan_compat  # must precede torchtitan

# ruff: isort: split
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.experiments.torchft.checkpoint import TorchFTCheckpointManager
from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer
from torchtitan.trainer import Trainer as StockTrainer

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.titan.fields import component_class, convert
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.titan import migrations
from slurm_ft.train.titan.config.adjustments import change, disable_graphs
from slurm_ft.train.titan.dcp import Checkpointer
from slurm_ft.train.titan.ft_manager import FTManager
from slurm_ft.train.titan.metrics import Metrics
from slurm_ft.train.titan.trainer import Trainer

logger = logging.getLogger(__package__)

DEFAULT_DUMP_FOLDER = "./outputs"
"""torchtitan's default."""


def fault_tolerant(config: Any, info: RankInfo) -> Trainer.Config:
    """Returns `config` for our trainer, as one replica of the run. Raises UsageError if it needs another trainer."""
    _require_stock_trainer(config)
    disable_graphs(config, info)  # torchtitan validates this field whenever it copies the config
    converted: Trainer.Config = convert(
        _config_class(config),
        config,
        **upstream.replica_sections(config, _checkpoint_section),
        metrics=_metrics_section(config.metrics),
        fault_tolerance=_tolerance_section(config, info),
    )
    _choose_dump_folder(converted, info)
    return converted


def _require_stock_trainer(config: Any) -> None:
    if not isinstance(config, StockTrainer.Config):
        hint = "return a torchtitan.trainer.Trainer.Config"
        raise UsageError(f"the config function returned {type(config).__qualname__}", hint)
    if component_class(config) not in (StockTrainer, FaultTolerantTrainer, Trainer):
        raise UsageError(
            f"`titan` cannot replicate the config's own trainer, {component_class(config).__name__}",
            "run it as one replica: `-- python -m torchtitan.train --module MODULE --config CONFIG`",
        )


def _config_class(config: Any) -> Any:
    """Returns our config class, with any fields that the user's class adds."""
    known = {item.name for item in dataclasses.fields(Trainer.Config)}
    added = [item.name for item in dataclasses.fields(config) if item.name not in known]
    if not added:
        return Trainer.Config
    types = get_type_hints(type(config), include_extras=True)
    fields = [(name, types[name]) for name in added]
    return dataclasses.make_dataclass("Config", fields, bases=(Trainer.Config,), kw_only=True, slots=True)


def _checkpoint_section(given: Any) -> Any:
    kind = component_class(given)
    if kind not in (CheckpointManager, upstream.CheckpointManager, TorchFTCheckpointManager, Checkpointer):
        reason = "checkpoints must hold the data positions of all replicas"
        logger.warning("changed checkpoint from %s to CheckpointManager: %s", kind.__name__, reason)
    return convert(Checkpointer.Config, given)


def _metrics_section(given: Any) -> Any:
    """Replaces torchtitan's metrics processor, and keeps the user's own."""
    if type(given) is upstream.metrics.MetricsProcessor.Config:
        return convert(Metrics.Config, given)
    return given


def _tolerance_section(config: Any, info: RankInfo) -> FTManager.Config:
    """Returns the `fault_tolerance` section for this replica. A config that has none trains with DiLoCo."""
    given = getattr(config, "fault_tolerance", None)
    if given is None or not _is_configured(given):
        group = "nccl" if torchtitan_compat.has_accelerator() else "gloo"
        given = FTManager.Config(semi_sync_method="diloco", sync_steps=10, process_group=group)
    tolerance: FTManager.Config = convert(
        FTManager.Config, given, enable=info.fault_tolerant, replica_id=info.replica, group_size=info.replicas
    )
    if tolerance.min_replica_size == 1:
        tolerance.min_replica_size = info.min_replicas
    if not isinstance(given, FTManager.Config):  # torchtitan's configs have 10 s, which suits no real model
        timeout = FTManager.Config().process_group_timeout_ms
        tolerance.process_group_timeout_ms = max(timeout, tolerance.process_group_timeout_ms)
    return tolerance


def _is_configured(tolerance: Any) -> bool:
    """Returns whether the config's author has filled in its `fault_tolerance` section."""
    return bool(tolerance.enable or tolerance.semi_sync_method or isinstance(tolerance, FTManager.Config))


def _choose_dump_folder(config: Any, info: RankInfo) -> None:
    """Sends the outputs to the run folder, unless the config names a folder of its own."""
    if config.dump_folder == DEFAULT_DUMP_FOLDER:
        reason = "by default, outputs go to the run folder" if info.run else None
        change(config, "dump_folder", str(info.titan_folder), reason)
    elif info.run and migrations.has_ignored_dump_folder(config, info.titan_folder):
        change(config, "dump_folder", str(info.titan_folder), "the checkpoints of this run are there")
