"""Refuses a config that cannot train on a run's ranks, and warns of one that may not do what its author expects."""

from __future__ import annotations

import dataclasses
import logging
from typing import Any

import slurm_ft.train.patches.torchtitan_compat  # noqa: F401 - must precede torchtitan

# ruff: isort: split
from torch.distributed.pipelining.schedules import get_schedule_class

from slurm_ft.errors import UsageError
from slurm_ft.train import notices
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.titan.fields import component_class
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.titan.config.adjustments import V_SCHEDULES, pipeline_schedule
from slurm_ft.train.titan.options import check_constant_batch, check_outer_values, check_schedule

logger = logging.getLogger(__package__)


def check(config: Any, info: RankInfo) -> None:
    """Raises UsageError for a config that cannot train on this run's ranks."""
    _check_sync(config.fault_tolerance)
    if not upstream.trains(config):
        hint = "use `python -m torchtitan.train` for that"
        raise UsageError("seed checkpoints and simulated communication do not train a model", hint)
    _check_checkpoint(config)
    dims = _parallel_dims(config.parallelism, info.ranks)
    _run_upstream_checks(config, dims.pp_enabled)
    data_parallel_ranks = dims.dp_replicate * dims.dp_shard
    if upstream.validates(config):
        _check_validation(config, data_parallel_ranks)
    _check_global_batch(config, info, data_parallel_ranks)


def _check_sync(tolerance: Any) -> None:
    if tolerance.semi_sync_method == "diloco":
        check_schedule(tolerance.sync_steps, tolerance.num_fragments)
        check_outer_values(tolerance.outer_lr, tolerance.outer_momentum)
    if tolerance.constant_batch:
        check_constant_batch(tolerance.semi_sync_method)


def _check_checkpoint(config: Any) -> None:
    checkpoint = config.checkpointer
    names_initial_weights = checkpoint.initial_load_path or checkpoint.initial_load_in_hf
    if names_initial_weights and not checkpoint.enable:
        logger.warning("no initial weights are loaded, because of --checkpoint.no-enable")
    if checkpoint.last_save_in_hf and upstream.state_dict_adapter(config) is None:
        hint = "remove checkpoint.last_save_in_hf"
        model = component_class(config.model).__name__
        raise UsageError(f"torchtitan cannot export {model} in the Hugging Face format", hint)


def _parallel_dims(parallelism: Any, ranks: int) -> Any:
    """Returns torchtitan's ParallelDims for one replica. Raises UsageError if the degrees do not fit its ranks."""
    try:
        return upstream.parallel_dims(parallelism, ranks)
    except ValueError:
        degrees = {name: value for name, value in dataclasses.asdict(parallelism).items() if name.endswith("_degree")}
        listed = ", ".join(f"{name}={value}" for name, value in degrees.items() if abs(value) != 1)
        hint = "parallelism applies inside one replica: set --ranks-per-node and --nodes-per-replica to match"
        raise UsageError(f"the parallelism ({listed}) does not fit {ranks} ranks per replica", hint) from None


def _run_upstream_checks(config: Any, has_pipeline: bool) -> None:
    parallelism = config.parallelism
    try:
        if has_pipeline and not parallelism.pipeline_parallel_schedule_csv:
            get_schedule_class(parallelism.pipeline_parallel_schedule)
        upstream.check_config(config)
    except (ValueError, NotImplementedError) as failure:
        raise UsageError(f"torchtitan cannot run this config: {failure}") from None


def _check_validation(config: Any, data_parallel_ranks: int) -> None:
    if pipeline_schedule(config) in V_SCHEDULES:
        schedule = config.parallelism.pipeline_parallel_schedule
        hint = "use Interleaved1F1B or InterleavedZeroBubble, or pass --validator.no-enable"
        raise UsageError(f"torch cannot validate with the {schedule} schedule", hint)
    reads_all_data = config.validator.steps == -1
    if reads_all_data and data_parallel_ranks > 1:
        notices.warn(
            "validator.steps",
            "with validator.steps=-1, validation hangs or crashes unless all data-parallel ranks get the same number "
            "of batches: set validator.steps to a positive number",
        )


def _check_global_batch(config: Any, info: RankInfo, data_parallel_ranks: int) -> None:
    """Raises UsageError unless the global batch consists of whole passes."""
    tolerance = config.fault_tolerance
    is_divided_evenly = tolerance.enable and not tolerance.constant_batch
    replicas = info.replicas if is_divided_evenly else 1
    at_once = upstream.local_batch(config) * data_parallel_ranks * replicas
    size = getattr(config.training, upstream.GLOBAL_BATCH)
    if size <= 0 or size % at_once == 0:
        return
    who_trains = f"{replicas} replicas train" if replicas > 1 else "a replica trains"
    raise UsageError(
        f"training.{upstream.GLOBAL_BATCH} {size} is not a multiple of {at_once}, the {upstream.BATCH_UNIT} that "
        f"{who_trains} at once",
        f"use --training.{upstream.GLOBAL_BATCH} {(size // at_once + 1) * at_once}",
    )
