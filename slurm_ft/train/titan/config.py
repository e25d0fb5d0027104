"""Turns a torchtitan config and the options of `titan` into the config of one replica."""

from __future__ import annotations

import dataclasses
import logging
import math
import os
import zlib
from functools import partial
from pathlib import Path
from typing import Any, get_type_hints

from slurm_ft.train.patches import torchtitan_compat  # must precede torchtitan

# ruff: isort: split
from torch.distributed.pipelining.schedules import get_schedule_class
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.loss import ChunkedLossWrapper
from torchtitan.experiments.torchft.checkpoint import TorchFTCheckpointManager
from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer
from torchtitan.trainer import Trainer as StockTrainer

from slurm_ft.errors import UsageError
from slurm_ft.train import notices
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.titan.fields import component_class, convert
from slurm_ft.train.patches.versions import newer_titan
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.titan import hf_config
from slurm_ft.train.titan.dcp import Checkpointer
from slurm_ft.train.titan.ft_manager import FTManager
from slurm_ft.train.titan.metrics import Metrics
from slurm_ft.train.titan.options import (
    MODES,
    UnavailableHere,
    check_constant_batch,
    check_outer_mode,
    check_outer_values,
    check_schedule,
    find_config,
)
from slurm_ft.train.titan.own_data.config import set_path, use_files
from slurm_ft.train.titan.own_data.loader import FileLoader
from slurm_ft.train.titan.text_loader import TextLoader
from slurm_ft.train.titan.trainer import Trainer

logger = logging.getLogger(__name__)

FIELDS = {
    "steps": "training.steps",
    "sync_steps": "fault_tolerance.sync_steps",
    "constant_batch": "fault_tolerance.constant_batch",
    "fragments": "fault_tolerance.num_fragments",
    "outer_lr": "fault_tolerance.outer_lr",
    "outer_momentum": "fault_tolerance.outer_momentum",
    "min_replicas": "fault_tolerance.min_replica_size",
    "quorum_timeout": "fault_tolerance.quorum_timeout_s",
    "tokenizer_path": "hf_assets_path",
    "seed": "debug.seed",
}
"""The options of `titan` that override one field."""
V_SCHEDULES = ("zbvzerobubble", "dualpipev")
SPLIT_BACKWARD = (*V_SCHEDULES, "interleavedzerobubble")


def build(options: dict[str, Any], rest: tuple[str, ...], info: RankInfo) -> Trainer.Config:
    """Returns the config for these options. torchtitan's own options in `rest` override them. Raises UsageError."""
    folder = Path(options["config"])
    is_model = "/" in options["config"]
    if is_model and not (folder / hf_config.FILE).is_file():
        hint = "name the folder of a downloaded Hugging Face model, or your own config as module:function"
        raise UnavailableHere(f"--config {folder}: there is no {folder / hf_config.FILE}", hint)
    function = partial(hf_config.pretrained, folder) if is_model else find_config(options["config"], options["module"])
    try:
        config = fault_tolerant(upstream.load_config(function, options["seq_len"]), info)
        _apply(config, options)
        parsed: Trainer.Config = upstream.parse_overrides(config, list(rest))
    except (ValueError, NotImplementedError) as failure:
        raise UsageError(f"torchtitan rejects the config: {failure}") from None
    except ImportError as failure:
        if newer_titan() and str(failure.name).startswith("torchtitan"):
            raise  # the module has moved, and cli.py names the version
        hint = "install it in the training's environment"
        raise UnavailableHere(f"the config needs a package that is missing: {failure}", hint) from None
    check_outer_mode(options, parsed.fault_tolerance.semi_sync_method)
    if options["dataset_path"] is not None:  # after torchtitan's options, which name the fields of its own loader
        use_files(parsed, options["dataset_path"], options["dataset_column"], options["seed"], options["check"])
    _adjust(parsed, info)
    _lift_document_limit(parsed, rest)
    _check(parsed, info)
    if not torchtitan_compat.has_accelerator():  # after the check, which a login node makes for nodes with GPUs
        _adjust_to_cpu(parsed)
        if is_model and not _is_given(rest, "training.mixed_precision_param", "training.dtype"):
            _set(parsed, "training.mixed_precision_param", "float32")  # most CPUs emulate bfloat16, and slowly
    return parsed


def _set(config: Any, field: str, value: Any, reason: str = "") -> None:
    """Sets a dotted field. A `reason` marks a change that the user did not ask for, which is logged."""
    before = upstream.get_field(config, field)
    if reason and before != value:
        logger.warning("changed %s from %r to %r: %s", upstream.field_name(field), before, value, reason)
    upstream.set_field(config, field, value)


def _is_given(rest: tuple[str, ...], *fields: str) -> bool:
    """Returns whether torchtitan's options set one of these fields."""
    names = {*fields, *map(upstream.field_name, fields)}
    return any(name in argument.replace("-", "_") for name in names for argument in rest)


def _set_all(config: Any, values: dict[str, Any], reason: str) -> None:
    for field, value in values.items():
        _set(config, field, value, reason)


def fault_tolerant(config: Any, info: RankInfo) -> Trainer.Config:
    """Returns `config` for our trainer, as one replica of the run. Raises UsageError if it needs another trainer."""
    if not isinstance(config, StockTrainer.Config):
        hint = "return a torchtitan.trainer.Trainer.Config"
        raise UsageError(f"the config function returned {type(config).__qualname__}", hint)
    if component_class(config) not in (StockTrainer, FaultTolerantTrainer, Trainer):
        raise UsageError(
            f"`titan` cannot replicate the config's own trainer, {component_class(config).__name__}",
            "run it as one replica: `-- python -m torchtitan.train --module MODULE --config CONFIG`",
        )
    _disable_graphs(config, info)  # torchtitan validates this field whenever it copies the config
    metrics = config.metrics
    new: Trainer.Config = convert(
        _config_class(config),
        config,
        **upstream.replica_sections(config, _checkpoint),
        metrics=convert(Metrics.Config, metrics)
        if type(metrics) is upstream.metrics.MetricsProcessor.Config
        else metrics,
        fault_tolerance=_tolerance(config, info),
    )
    if new.dump_folder == "./outputs":
        _set(new, "dump_folder", str(info.titan_folder), "by default, outputs go to the run folder" if info.run else "")
    elif info.run and _has_checkpoints(new, info.titan_folder) and not _has_checkpoints(new, new.dump_folder):
        # Earlier releases ignored the config's dump_folder.
        _set(new, "dump_folder", str(info.titan_folder), "the checkpoints of this run are there")
    return new


def _checkpoint(given: Any) -> Any:
    kind = component_class(given)
    if kind not in (CheckpointManager, upstream.CheckpointManager, TorchFTCheckpointManager, Checkpointer):
        reason = "checkpoints must hold the data positions of all replicas"
        logger.warning("changed checkpoint from %s to CheckpointManager: %s", kind.__name__, reason)
    return convert(Checkpointer.Config, given)


def _has_checkpoints(config: Any, folder: str | Path) -> bool:
    return Path(folder, config.checkpoint.folder).exists()


def _config_class(config: Any) -> Any:
    """Returns our config class, with any fields that the user's class adds."""
    known = {item.name for item in dataclasses.fields(Trainer.Config)}
    added = [item.name for item in dataclasses.fields(config) if item.name not in known]
    if not added:
        return Trainer.Config
    fields = [(name, get_type_hints(type(config), include_extras=True)[name]) for name in added]
    return dataclasses.make_dataclass("Config", fields, bases=(Trainer.Config,), kw_only=True, slots=True)


def _tolerance(config: Any, info: RankInfo) -> FTManager.Config:
    given = getattr(config, "fault_tolerance", None)
    if given is None or not (given.enable or given.semi_sync_method or isinstance(given, FTManager.Config)):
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


def _apply(config: Any, options: dict[str, Any]) -> None:
    for option, field in FIELDS.items():
        if options[option] is not None:
            _set(config, field, options[option])
    if options["mode"] is not None:
        config.fault_tolerance.semi_sync_method = MODES[options["mode"]]
    seed = config.debug.seed if isinstance(config.dataloader, TextLoader.Config) else options["seed"]
    if seed is not None and hasattr(config.dataloader, "seed"):
        config.dataloader.seed = seed
    if options["lr"] is not None:
        upstream.set_learning_rate(config, options["lr"])
    if options["batch_size"] is not None:
        upstream.set_batch_size(config, options["batch_size"])
    if options["dataset_path"] is not None:
        set_path(config.dataloader, options["dataset_path"])


def _disable_graphs(config: Any, info: RankInfo) -> None:
    if info.fault_tolerant:
        reason = "a CUDA graph keeps using the gradient buffers and the process group that a sync step replaces"
        _set_all(config, upstream.WITHOUT_GRAPHS, reason)
    elif not torchtitan_compat.has_accelerator():
        _set_all(config, upstream.WITHOUT_GRAPHS, "this node has no GPU")


def _adjust(config: Any, info: RankInfo) -> None:
    """Changes the fields that are incompatible with replicas or with the installed torch."""
    tolerance = config.fault_tolerance
    _disable_graphs(config, info)
    _set(config, "debug.enable_structured_logging", False, "all replicas would write to the same files")
    if config.comm.trace_buf_size:
        traces = f"{config.comm.save_traces_folder}/replica_{info.replica}"
        _set(config, "comm.save_traces_folder", traces, "all replicas would write to the same files")
    if config.debug.seed is None and info.run is not None:
        _set(config, "debug.seed", zlib.crc32(os.fsencode(info.run)), "all replicas must start with the same weights")
    tolerance.init_sync |= config.debug.seed is None
    if named := tolerance.module_fqns_per_model_fragment:
        _set(config, "fault_tolerance.num_fragments", len(named), "module_fqns_per_model_fragment lists that many")
        if config.parallelism.pipeline_parallel_degree > 1:
            reason = "each pipeline stage needs a part of every fragment"
            _set(config, "fault_tolerance.module_fqns_per_model_fragment", [], reason)
    if isinstance(config.loss, ChunkedLossWrapper.Config) and _schedule(config) in SPLIT_BACKWARD:
        config.loss = config.loss.loss_fn
        logger.warning("changed loss to its unchunked form: with this schedule the final norm would get no gradient")
    if isinstance(config.loss, ChunkedLossWrapper.Config):
        length = upstream.chunked_length(config) // max(config.parallelism.context_parallel_degree, 1)
        _set(config, "loss.num_chunks", math.gcd(length, config.loss.num_chunks), "it must divide the sequence length")
    uses_types = info.ranks > 1 or config.debug.spmd_typechecking
    if uses_types and getattr(config.parallelism, "spmd_backend", "") == "spmd_types":
        _set(config, "parallelism.spmd_backend", "partial_dtensor", "FSDP in torch 2.13 does not support spmd_types")


def _lift_document_limit(config: Any, rest: tuple[str, ...]) -> None:
    """Recipes size the limit for the documents of C4, and only the fixed shapes of a CUDA graph need one."""
    field = "dataloader.max_num_documents"
    limits_own_files = upstream.LIMITS_DOCUMENTS and isinstance(config.dataloader, FileLoader.Config)
    if limits_own_files and upstream.get_field(config, "training.disable_cuda_graphs") and not _is_given(rest, field):
        _set(config, field, None, f"short documents would leave padding; pass --{field} to keep a limit")


def _schedule(config: Any) -> str:
    parallelism = config.parallelism
    return str(parallelism.pipeline_parallel_schedule).lower() if parallelism.pipeline_parallel_degree > 1 else ""


def _adjust_to_cpu(config: Any) -> None:
    if config.parallelism.context_parallel_degree > 1:
        raise UnavailableHere("torch supports context parallelism on GPUs only", "set context_parallel_degree to 1")
    reason = "this node has no GPU"
    _set(config, "fault_tolerance.process_group", "gloo", reason)
    _set_all(config, upstream.WITHOUT_GPU, reason)
    _set(config, "checkpoint.async_mode", config.checkpoint.async_mode.removesuffix("_with_pinned_mem"), reason)
    if upstream.unfuse_accumulation(config.model_spec.model):
        logger.warning("changed inplace_wgrad_accum from True to False: %s", reason)
    try:
        if kernel := upstream.use_sdpa(config.model_spec.model):
            logger.warning("changed inner_attention to %s: %s", kernel, reason)
    except ValueError as failure:
        raise UnavailableHere(str(failure), "without a GPU, use a Llama model") from None


def _check(config: Any, info: RankInfo) -> None:
    """Raises UsageError for a config that cannot train on this run's ranks."""
    training = config.training
    parallelism = config.parallelism
    tolerance = config.fault_tolerance
    if tolerance.semi_sync_method == "diloco":
        check_schedule(tolerance.sync_steps, tolerance.num_fragments)
        check_outer_values(tolerance.outer_lr, tolerance.outer_momentum)
    if tolerance.constant_batch:
        check_constant_batch(tolerance.semi_sync_method)
    if not upstream.trains(config):
        hint = "use `python -m torchtitan.train` for that"
        raise UsageError("seed checkpoints and simulated communication do not train a model", hint)
    if not config.checkpoint.enable and (config.checkpoint.initial_load_path or config.checkpoint.initial_load_in_hf):
        logger.warning("no initial weights are loaded, as in torchtitan: that needs --checkpoint.enable")
    if config.checkpoint.last_save_in_hf and config.model_spec.state_dict_adapter is None:
        hint = "remove checkpoint.last_save_in_hf"
        raise UsageError(f"torchtitan cannot export {config.model_spec.name} in the Hugging Face format", hint)
    try:
        dims = upstream.parallel_dims(parallelism, info.ranks)
    except ValueError:
        degrees = {name: value for name, value in dataclasses.asdict(parallelism).items() if name.endswith("_degree")}
        listed = ", ".join(f"{name}={value}" for name, value in degrees.items() if abs(value) != 1)
        hint = "parallelism applies inside one replica: set --ranks-per-node and --nodes-per-replica to match"
        raise UsageError(f"the parallelism ({listed}) does not fit {info.ranks} ranks per replica", hint) from None
    try:
        if dims.pp_enabled and not parallelism.pipeline_parallel_schedule_csv:
            get_schedule_class(parallelism.pipeline_parallel_schedule)
        upstream.check_config(config)
    except (ValueError, NotImplementedError) as failure:
        raise UsageError(f"torchtitan cannot run this config: {failure}") from None
    if upstream.validates(config) and _schedule(config) in V_SCHEDULES:
        hint = "use Interleaved1F1B or InterleavedZeroBubble, or pass --validator.no-enable"
        raise UsageError(f"torch cannot validate with the {parallelism.pipeline_parallel_schedule} schedule", hint)
    validates_all_data = upstream.validates(config) and config.validator.steps == -1
    if validates_all_data and dims.dp_replicate * dims.dp_shard > 1:
        notices.warn(
            "validator.steps",
            "with validator.steps=-1, validation hangs or crashes unless all data-parallel ranks get the same number "
            "of batches: set validator.steps to a positive number",
        )
    replicas = info.replicas if tolerance.enable and not tolerance.constant_batch else 1
    batch = upstream.local_batch(config) * dims.dp_replicate * dims.dp_shard * replicas
    size = getattr(training, upstream.GLOBAL_BATCH)
    if size > 0 and size % batch:
        raise UsageError(
            f"training.{upstream.GLOBAL_BATCH} {size} is not a multiple of {batch}, the {upstream.BATCH_UNIT} that "
            f"{f'{replicas} replicas train' if replicas > 1 else 'a replica trains'} at once",
            f"use --training.{upstream.GLOBAL_BATCH} {(size // batch + 1) * batch}",
        )
