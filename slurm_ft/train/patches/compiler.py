"""Keeps slurm-ft's hooks away from torch.compile. Importable without torch."""

from __future__ import annotations

from collections.abc import Callable
from types import ModuleType
from typing import Any

from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.patches.registry import applying


def never_compile(function: Callable[..., Any]) -> None:
    """Exempts a function and all that it calls. torch.compile takes on every frame below a compiled function."""

    @applying("uncompiled_hooks")
    def exempt(torch: ModuleType) -> None:
        frames = torch._C._dynamo.eval_frame  # `torch.compiler.disable` would import dynamo, which takes seconds
        if not hasattr(frames, "set_code_exec_strategy"):  # torch 2.6 can exempt only the function itself
            frames.skip_code(function.__code__)
            return
        skip = frames._FrameAction.SKIP
        frames.set_code_exec_strategy(function.__code__, frames._FrameExecStrategy(skip, skip))

    after_import("torch", exempt)
