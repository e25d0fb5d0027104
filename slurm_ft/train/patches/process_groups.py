"""Uses the internals of torch.distributed's process groups, for runtime/stopping/nccl_errors.py and replicas/nccl.py.

Importable without torch.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import require, wrap


@applying("nccl_errors")
def around_creation(module: Any, create: Callable[[Callable[[], Any]], Any]) -> None:
    """Creates each process group through `create(original)`. `module` is torch.distributed.distributed_c10d."""
    require(module._world, "pg_map")
    require(module, "get_backend_config")

    def wrapper(original: Any, *args: Any, **kwargs: Any) -> Any:
        return create(lambda: original(*args, **kwargs))

    wrap("nccl_errors", module, "_new_process_group_helper")(wrapper)
    if hasattr(module.ProcessGroup, "split_group"):
        wrap("nccl_errors", module.ProcessGroup, "split_group")(wrapper)


@applying("nccl2_device")
def default_nccl2_device(backend: type, device: Callable[[], Any]) -> None:
    """Binds a new nccl2 backend to `device()`, unless that is None or the caller has passed a `device_id`."""

    @wrap("nccl2_device", backend, "__init__")
    def initialize(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
        if (default := device()) is not None:
            kwargs.setdefault("device_id", default)
        original(self, *args, **kwargs)


def nccl_groups() -> list[Any]:
    """Returns the NCCL and RCCL groups of torch.distributed that have not been destroyed, oldest first."""
    distributed = sys.modules["torch.distributed"]
    groups = []
    for group in list(distributed.distributed_c10d._world.pg_map):
        try:
            if "nccl" in distributed.get_backend_config(group):
                groups.append(group)
        except (KeyError, RuntimeError, ValueError):  # another thread is creating or destroying it
            continue
    return groups


def can_report_errors() -> bool:
    """Returns whether `error_of` works, which it does from torch 2.7."""
    return hasattr(sys.modules["torch"]._C._distributed_c10d, "ErrorType")


def error_of(group: Any) -> str | None:
    """Returns `TIMEOUT`, `COMM_ERROR` or `REMOTE_ERROR` once the group's watchdog has seen one, or else None."""
    name = str(group._get_backend(sys.modules["torch"].device("cuda")).get_error().name)
    return None if name == "SUCCESS" else name
