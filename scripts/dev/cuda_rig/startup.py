"""Runs at the start of each Python process on the rig, and completes the rig when that process imports torch."""

from __future__ import annotations

import functools
import importlib.machinery
import os
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from types import ModuleType
from typing import Any

_libraries: list[Any] = []
"""torch removes the kernels of a Library when that is freed."""


def install(operators: str) -> None:
    """`operators` is the library that replaces ATen's CUDA kernels."""
    hooks = {
        "torch": functools.partial(_replace_kernels, operators),
        "slurm_ft.agent.zygote.preload": _add_device_file,
    }
    sys.meta_path.insert(0, _AfterImport(hooks))


class _AfterImport:
    """An import finder that passes a module to its hook once it has been executed."""

    def __init__(self, hooks: Mapping[str, Callable[[Any], None]]) -> None:
        self._hooks = hooks

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> Any:
        spec: Any = importlib.machinery.PathFinder.find_spec(name, path) if name in self._hooks else None
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_hook(module: ModuleType) -> None:
            execute(module)
            self._hooks[name](module)

        spec.loader.exec_module = execute_and_hook
        return spec


def _add_device_file(preload: Any) -> None:
    """Makes the agent treat this node as one with GPUs, although it has no /dev/nvidiactl."""
    assert preload.GPU_DEVICES
    preload.GPU_DEVICES = (os.devnull,)


def _replace_kernels(operators: str, torch: Any) -> None:
    """Loads the library, and decomposes the fused operators whose CPU kernel is missing or takes no generator."""

    def attention(
        query: Any, key: Any, value: Any, mask: Any = None, dropout: float = 0.0, causal: bool = False, **options: Any
    ) -> Any:
        if mask is not None and mask.dtype == torch.bool:
            mask = torch.zeros_like(mask, dtype=query.dtype).masked_fill(~mask, -torch.inf)
        unfused = torch.ops.aten._scaled_dot_product_attention_math
        return unfused(query, key, value, mask, dropout, causal, **options)[0]

    def rms_norm(inputs: Any, shape: Sequence[int], weight: Any = None, epsilon: float | None = None) -> Any:
        wide = inputs.to(torch.promote_types(inputs.dtype, torch.float32))
        mean_square = wide.square().mean(list(range(-len(shape), 0)), keepdim=True)
        normed = wide * torch.rsqrt(mean_square + (torch.finfo(wide.dtype).eps if epsilon is None else epsilon))
        return (normed if weight is None else normed * weight).to(inputs.dtype)

    def dropout(inputs: Any, probability: float, is_training: bool) -> Any:
        mask = torch.empty_like(inputs, dtype=torch.bool).bernoulli_(1 - probability)
        return inputs * mask / (1 - probability), mask

    torch.ops.load_library(operators)
    library = torch.library.Library("aten", "IMPL")
    _libraries.append(library)
    with warnings.catch_warnings(action="ignore"):  # that a kernel is replaced
        library.impl("scaled_dot_product_attention", attention, "AutogradCUDA")
        library.impl("rms_norm", rms_norm, "AutogradCUDA")
        library.impl("native_dropout", dropout, "CUDA")
    torch._C._set_cudnn_enabled(False)
