"""Intercepts torchrun and torch.distributed.launch."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Sequence
from types import ModuleType
from typing import Any

from slurm_ft.train.patches.launchers.launch import LOGS, UNSUPPORTED, Launch, LaunchedProcess, Start, is_enabled
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap

HANDLED = frozenset({
    "min_nodes", "max_nodes", "nproc_per_node", "run_id", "role", "rdzv_endpoint", "rdzv_backend", "rdzv_configs",
    "rdzv_timeout", "local_addr", "monitor_interval", "logs_specs", "numa_options", "virtual_local_rank",
})  # fmt: skip
"""The fields of LaunchConfig that are applied, or that the replica's rendezvous replaces."""
REASONS = {
    "max_restarts": "use --restarts-in-place",
    **dict.fromkeys(("log_dir", "redirects", "tee", "local_ranks_filter", "logs_specs"), LOGS),
}

_accelerate_ignored: list[str] | None = None
"""Set when `accelerate launch` is about to call torchrun in this process."""


def expect_call_by_accelerate(ignored: Sequence[str]) -> None:
    """Makes the coming launch count as accelerate's. `ignored` are those of its own options that have no effect."""
    global _accelerate_ignored
    _accelerate_ignored = list(ignored)


def patch_torchrun(api: ModuleType, start: Start) -> None:
    """Patches `torch.distributed.launcher.api`."""
    with applying("torchrun"):

        @wrap("torchrun", api, "launch_agent")
        def launch_agent(original: Any, config: Any, entrypoint: Any, args: Any, *more: Any, **named: Any) -> Any:
            runs_path = getattr(entrypoint, "__name__", "") == "run_script_path"  # torchrun's --run-path
            runs_program = runs_path or isinstance(entrypoint, str)  # and not a function
            if not is_enabled() or not runs_program:
                return original(config, entrypoint, args, *more, **named)
            executable = sys.executable if runs_path else entrypoint
            argv = [executable, *map(str, args)]
            name = "torchrun" if _accelerate_ignored is None else "accelerate"
            nodes = (config.min_nodes, config.max_nodes)
            ignored = _ignored_options(config)
            start(Launch(name, config.nproc_per_node, nodes, lambda env: _worker(config, argv, env), ignored))
            return {}


def _ignored_options(config: Any) -> list[str]:
    """Returns the given options that have no effect. It compares with the defaults, to cover a newer torch too."""
    defaults = {**vars(type(config)(1, 1, 1)), "max_restarts": 0}
    changed = [name for name, value in vars(config).items() if value and value != defaults.get(name)]
    changed = [name for name in changed if name not in HANDLED]
    logs = getattr(config, "logs_specs", None)
    if logs is not None:
        changed += _changed_log_options(logs)
    named = [f"--{name.replace('_', '-')} ({REASONS.get(name, UNSUPPORTED)})" for name in changed]
    return [*named, *(_accelerate_ignored or ())]


def _changed_log_options(logs: Any) -> list[str]:
    changed = [name for name in ("redirects", "tee", "local_ranks_filter") if getattr(logs, f"_{name}", None)]
    if type(logs).__name__ != "DefaultLogsSpecs":
        changed.append("logs_specs")
    elif not os.path.basename(logs.root_log_dir).startswith("torchelastic_"):
        changed.append("log_dir")
    return changed


def _worker(config: Any, argv: Sequence[str], environment: dict[str, str]) -> LaunchedProcess:
    """Returns the process that torchrun would start as the rank that `environment` describes."""
    local_rank = int(environment["LOCAL_RANK"])
    environment["ROLE_NAME"] = config.role
    environment.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")
    environment.setdefault("TORCHELASTIC_RUN_ID", "none")
    if config.run_id not in ("", "none") and config.rdzv_endpoint != "localhost:0":  # else it is random on each node
        environment["TORCHELASTIC_RUN_ID"] = config.run_id
    if hasattr(config, "signals_to_handle"):
        environment["TORCHELASTIC_SIGNALS_TO_HANDLE"] = config.signals_to_handle
    if getattr(config, "virtual_local_rank", False):
        mask = environment.get("CUDA_VISIBLE_DEVICES")
        device = str(local_rank) if mask is None else mask.split(",")[local_rank].strip()
        environment.update(LOCAL_RANK="0", CUDA_VISIBLE_DEVICES=device)
    prefix = ()
    if getattr(config, "numa_options", None):
        binding = importlib.import_module("torch.numa.binding")
        name = "maybe_wrap_command_args_with_numa_binding"
        bind = getattr(binding, name, None) or getattr(binding, f"_{name}")
        prefix = bind((), gpu_index=local_rank, numa_options=config.numa_options)
    return LaunchedProcess([arg.replace("${local_rank}", str(local_rank)) for arg in argv], environment, prefix)
