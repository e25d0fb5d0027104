"""Tells the start-up of a training, which a restart repeats, from its steps, which a restart does not."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.runtime import progress

is_training = False
"""True from the first update of a training until its end."""
on_first_update: list[Callable[[], None]] = []


def watch() -> None:
    """Observes the updates of torch's optimizers, and the steps that the program reports."""
    after_import("torch.optim.optimizer", _watch_optimizers)
    progress.on_reported_step.append(note_update)


def _watch_optimizers(module: Any) -> None:
    def before_step(optimizer: Any, args: Any, kwargs: Any) -> None:
        if not module.torch.compiler.is_compiling():  # keep this hook out of torch.compile's trace
            note_update()

    module.register_optimizer_step_pre_hook(before_step)


def note_update() -> None:
    global is_training
    is_training = True
    while on_first_update:
        on_first_update.pop()()


def training_has_ended() -> None:
    """Begins the start-up of the next training in this process."""
    global is_training
    is_training = False
