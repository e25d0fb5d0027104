"""The names that config fields had in earlier versions of torchtitan. `titan` still accepts them as options.

A name is a dotted path, or the beginning of one. The first entry that fits counts.
"""

from __future__ import annotations

from collections.abc import Iterable

RENAMED_IN_0_4 = {
    "checkpoint.": "checkpointer.",
    "lr_scheduler.": "optim.lr_scheduler.",
    "training.max_norm": "optim.max_norm",
    "training.seq_len": "training.max_context_length",
}
RENAMED_IN_0_5 = {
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


def path_of(option: str) -> str:
    """Converts `--section.some-field` to `section.some_field`."""
    return option.removeprefix("--").replace("-", "_")


def current_name(path: str) -> str:
    """Returns the name in 0.5 for that in any version."""
    return _rename(_rename(path, RENAMED_IN_0_4.items()), RENAMED_IN_0_5.items())


def name_before(renamed: dict[str, str], path: str) -> str:
    """Undoes the changes of one table."""
    return _rename(path, ((new, old) for old, new in renamed.items()))


def _rename(path: str, changes: Iterable[tuple[str, str]]) -> str:
    for before, after in changes:
        if path.startswith(before):
            return after + path.removeprefix(before)
    return path
