"""Lets torchtitan run without an accelerator, and on torch 2.13. Importing this module applies the patches.

Without an accelerator, torchtitan falls back to `torch.cuda`, and its other modules copy that choice when they are
imported. So this module must be imported before torchtitan.
"""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.torch import backport_set_timeout
from slurm_ft.train.patches.wrapping import assign, replace


class CpuDevice:
    """Extends `torch.cpu` with the parts of the `torch.cuda` interface that torchtitan uses."""

    memory = SimpleNamespace(_record_memory_history=lambda *_, **__: None, _snapshot=dict)

    def __getattr__(self, name: str) -> Any:
        return getattr(torch.cpu, name)

    def current_device(self) -> int:
        return 0

    def get_device_name(self, device: object = None) -> str:
        return "cpu"

    def get_device_properties(self, device: object = None) -> SimpleNamespace:
        return SimpleNamespace(total_memory=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"))

    def memory_stats(self, device: object = None) -> dict[str, int]:
        return {}

    def reset_peak_memory_stats(self, device: object = None) -> None:
        """Does nothing: the CPU has no memory statistics."""

    def empty_cache(self) -> None:
        """Does nothing: the CPU has no caching allocator."""

    def get_rng_state(self, device: object = None) -> Any:
        return torch.get_rng_state()

    def set_rng_state(self, state: Any, device: object = None) -> None:
        torch.set_rng_state(state)

    def manual_seed(self, seed: int) -> None:
        torch.manual_seed(seed)


def has_accelerator() -> bool:
    return bool(torch.accelerator.is_available())


def install() -> None:
    """Applies the patches. Idempotent."""
    backport_set_timeout(torch.distributed)
    if has_accelerator():
        return
    from torchtitan.tools import utils

    with applying("cpu_device"):
        assign(utils, "device_type", "cpu")
        replace("cpu_device", utils, "device_module", CpuDevice())


install()
