"""Loads the config that `--config` names, and applies the other options of `titan` to it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft.train.patches import torchtitan_compat  # must precede torchtitan

# ruff: isort: split
from slurm_ft.errors import UsageError
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.versions import newer_titan
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.runtime.shared_runs import requires_constant_batch
from slurm_ft.train.titan import hf_config
from slurm_ft.train.titan.config.adjustments import (
    adjust,
    adjust_to_cpu,
    change,
    is_given,
    lift_document_limit,
    load_initial_weights,
)
from slurm_ft.train.titan.config.checks import check
from slurm_ft.train.titan.config.conversion import fault_tolerant
from slurm_ft.train.titan.options import MODES, UnavailableHere, check_outer_mode, check_shared_mode, find_config
from slurm_ft.train.titan.own_data.config import set_path, use_files
from slurm_ft.train.titan.own_data.earlier import runs
from slurm_ft.train.titan.text_loader import TextLoader
from slurm_ft.train.titan.trainer import Trainer
from slurm_ft.util import lookup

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


def build(options: dict[str, Any], rest: tuple[str, ...], info: RankInfo) -> Trainer.Config:
    """Returns the config for these options. torchtitan's own options in `rest` override them. Raises UsageError."""
    is_earlier = options["dataset_path"] is not None and runs.is_earlier(info)
    config = _load(options, rest, info, is_earlier)
    check_outer_mode(options, config.fault_tolerance.semi_sync_method)
    if requires_constant_batch():
        check_shared_mode(config.fault_tolerance.semi_sync_method)
        config.fault_tolerance.constant_batch = True
    if options["dataset_path"] is not None:  # after torchtitan's options, which name the fields of its own loader
        column = options["dataset_column"]
        use_files(config, options["dataset_path"], column, options["seed"], options["check"], is_earlier)
    load_initial_weights(config, rest)
    adjust(config, info)
    lift_document_limit(config, rest)
    check(config, info)
    if not torchtitan_compat.has_accelerator():  # after the check, which a login node makes for nodes with GPUs
        adjust_to_cpu(config)
        if _names_model_folder(options) and not is_given(rest, "precision.param_dtype", "precision.dtype"):
            change(config, "precision.param_dtype", "float32")  # most CPUs emulate bfloat16, and slowly
    return config


def _names_model_folder(options: dict[str, Any]) -> bool:
    return "/" in options["config"]


def _config_function(options: dict[str, Any]) -> Callable[[], Any]:
    """Returns the function that creates the config. Raises UsageError."""
    if not _names_model_folder(options):
        return find_config(options["config"], options["module"])
    folder = Path(options["config"])
    if not lookup.is_file(folder / hf_config.FILE):
        hint = "name the folder of a downloaded Hugging Face model, or your own config as module:function"
        raise UnavailableHere(f"--config {folder}: there is no {folder / hf_config.FILE}", hint)
    return partial(hf_config.pretrained, folder)


def _load(options: dict[str, Any], rest: tuple[str, ...], info: RankInfo, is_earlier: bool) -> Trainer.Config:
    """Creates the config, and applies the options of `titan` and then torchtitan's. Raises UsageError."""
    function = _config_function(options)
    try:
        config = fault_tolerant(upstream.load_config(function, options["seq_len"]), info)
        _apply_options(config, options)
        if options["dataset_path"] is not None:
            set_path(config.dataloader, options["dataset_path"], is_earlier)
        parsed: Trainer.Config = upstream.parse_overrides(config, list(rest))
    except (ValueError, NotImplementedError) as failure:
        raise UsageError(f"torchtitan rejects the config: {failure}") from None
    except ImportError as failure:
        if newer_titan() and str(failure.name).startswith("torchtitan"):
            raise  # the module has moved, and cli.py names the version
        hint = "install it in the training's environment"
        raise UnavailableHere(f"the config needs a package that is missing: {failure}", hint) from None
    return parsed


def _apply_options(config: Any, options: dict[str, Any]) -> None:
    for option, field in FIELDS.items():
        if options[option] is not None:
            change(config, field, options[option])
    if options["mode"] is not None:
        config.fault_tolerance.semi_sync_method = MODES[options["mode"]]
    seed = config.debug.seed if isinstance(config.dataloader, TextLoader.Config) else options["seed"]
    if seed is not None and hasattr(config.dataloader, "seed"):
        config.dataloader.seed = seed
    if options["lr"] is not None:
        upstream.set_learning_rate(config, options["lr"])
    if options["batch_size"] is not None:
        upstream.set_batch_size(config, options["batch_size"])
