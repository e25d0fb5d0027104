"""Changes the fields of a config that cannot work with replicas, with the installed torch, or on this node.

A field is a dotted path with the names of torchtitan 0.5.
"""

from __future__ import annotations

import logging
import math
import os
import zlib
from collections.abc import Mapping, Sequence
from typing import Any

from slurm_ft.train.patches import torchtitan_compat  # must precede torchtitan

# ruff: isort: split
from torchtitan.components.loss import ChunkedLossWrapper

from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.titan.earlier_names import current_name, path_of
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.titan.options import UnavailableHere
from slurm_ft.train.titan.own_data.loader import FileLoader

logger = logging.getLogger(__package__)

V_SCHEDULES = ("zbvzerobubble", "dualpipev")
SPLIT_BACKWARD = (*V_SCHEDULES, "interleavedzerobubble")
NO_GPU = "this node has no GPU"


def change(config: Any, field: str, value: Any, reason: str | None = None) -> None:
    """Sets a field. A `reason` marks a change that the user did not ask for, which is logged."""
    before = upstream.get_field(config, field)
    if reason is not None and before != value:
        logger.warning("changed %s from %r to %r: %s", upstream.field_name(field), before, value, reason)
    upstream.set_field(config, field, value)


def change_all(config: Any, values: Mapping[str, Any], reason: str) -> None:
    for field, value in values.items():
        change(config, field, value, reason)


def is_given(arguments: Sequence[str], *fields: str) -> bool:
    """Returns whether torchtitan's options in `arguments` set one of these fields, under any of its names."""
    options = (argument.partition("=")[0] for argument in arguments)
    return any(current_name(path_of(option)) in fields for option in options)


def pipeline_schedule(config: Any) -> str | None:
    """Returns the name of the pipeline's schedule in lower case, or None without a pipeline."""
    if config.parallelism.pipeline_parallel_degree <= 1:
        return None
    return str(config.parallelism.pipeline_parallel_schedule).lower()


def adjust(config: Any, info: RankInfo) -> None:
    """Changes the fields that are incompatible with replicas or with the installed torch."""
    disable_graphs(config, info)
    _separate_files(config, info)
    _share_seed(config, info)
    _adjust_fragments(config)
    _adjust_chunked_loss(config)
    for field, value, reason in upstream.workarounds(config, info.ranks):
        change(config, field, value, reason)


def load_initial_weights(config: Any, arguments: Sequence[str]) -> None:
    """Loads the weights that the config names. torchtitan ignores them unless its checkpoints are enabled."""
    checkpoint = config.checkpointer
    names_weights = checkpoint.initial_load_path or checkpoint.initial_load_in_hf
    if names_weights and not checkpoint.enable and not is_given(arguments, "checkpointer.no_enable"):
        reason = "the initial weights are to be loaded"
        change_all(config, {"checkpointer.enable": True, "checkpointer.load_only": True}, reason)


def disable_graphs(config: Any, info: RankInfo) -> None:
    """Turns CUDA graphs off in a replica, and on a node without a GPU."""
    if info.fault_tolerant:
        reason = "a CUDA graph keeps using the gradient buffers and the process group that a sync step replaces"
        change_all(config, upstream.WITHOUT_GRAPHS, reason)
    elif not torchtitan_compat.has_accelerator():
        change_all(config, upstream.WITHOUT_GRAPHS, NO_GPU)


def _separate_files(config: Any, info: RankInfo) -> None:
    reason = "all replicas would write to the same files"
    change(config, "debug.enable_structured_logging", False, reason)
    if config.comm.trace_buf_size:
        change(config, "comm.save_traces_folder", f"{config.comm.save_traces_folder}/replica_{info.replica}", reason)


def _share_seed(config: Any, info: RankInfo) -> None:
    """Gives all replicas the same initial weights: by a seed from the run's path, or else by copying them."""
    if config.debug.seed is None and info.run is not None:
        change(config, "debug.seed", zlib.crc32(os.fsencode(info.run)), "all replicas must start with the same weights")
    if config.debug.seed is None:
        config.fault_tolerance.init_sync = True


def _adjust_fragments(config: Any) -> None:
    named = config.fault_tolerance.module_fqns_per_model_fragment
    if not named:
        return
    change(config, "fault_tolerance.num_fragments", len(named), "module_fqns_per_model_fragment lists that many")
    if config.parallelism.pipeline_parallel_degree > 1:
        reason = "each pipeline stage needs a part of every fragment"
        change(config, "fault_tolerance.module_fqns_per_model_fragment", [], reason)


def _adjust_chunked_loss(config: Any) -> None:
    if isinstance(config.loss, ChunkedLossWrapper.Config) and pipeline_schedule(config) in SPLIT_BACKWARD:
        config.loss = config.loss.loss_fn
        logger.warning("changed loss to its unchunked form: with this schedule the final norm would get no gradient")
    if isinstance(config.loss, ChunkedLossWrapper.Config):
        length = upstream.chunked_length(config) // max(config.parallelism.context_parallel_degree, 1)
        chunks = math.gcd(length, config.loss.num_chunks)
        change(config, "loss.num_chunks", chunks, "it must divide the sequence length")


def lift_document_limit(config: Any, arguments: Sequence[str]) -> None:
    """Removes the limit on the documents in a batch of `--dataset-path`, unless torchtitan's `arguments` set it.

    Recipes size the limit for the documents of C4, and only the fixed shapes of a CUDA graph need one.
    """
    field = "dataloader.max_num_documents"
    limits_own_files = upstream.LIMITS_DOCUMENTS and isinstance(config.dataloader, FileLoader.Config)
    if not limits_own_files:
        return
    uses_graphs = not upstream.get_field(config, "training.disable_accelerator_graphs")
    if uses_graphs or is_given(arguments, field):
        return
    change(config, field, None, f"short documents would leave padding; pass --{field} to keep a limit")


def adjust_to_cpu(config: Any) -> None:
    """Changes the fields that need a GPU. Raises UnavailableHere if the model cannot train without one."""
    if config.parallelism.context_parallel_degree > 1:
        raise UnavailableHere("torch supports context parallelism on GPUs only", "set context_parallel_degree to 1")
    change(config, "fault_tolerance.process_group", "gloo", NO_GPU)
    change_all(config, upstream.WITHOUT_GPU, NO_GPU)
    change(config, "checkpointer.async_mode", config.checkpointer.async_mode.removesuffix("_with_pinned_mem"), NO_GPU)
    if upstream.unfuse_accumulation(config.model):
        logger.warning("changed inplace_wgrad_accum from True to False: %s", NO_GPU)
    try:
        kernel = upstream.use_sdpa(config.model)
    except ValueError as failure:
        raise UnavailableHere(str(failure), "without a GPU, use a Llama model") from None
    if kernel:
        logger.warning("changed inner_attention to %s: %s", kernel, NO_GPU)
