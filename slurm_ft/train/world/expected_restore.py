"""Guesses, before a program trains, whether it uses an interface through which slurm-ft restores the state."""

from __future__ import annotations

import re
from collections.abc import Callable

from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.runtime import automatic
from slurm_ft.train.world.processes import read_script

FRAMEWORKS = ("transformers.trainer", "lightning.pytorch", "pytorch_lightning")
USES_FRAMEWORK = re.compile(r"(?s)\b(transformers|trl|lightning|pytorch_lightning)\b.*Trainer\b")
USES_KEEP = re.compile(r"(?s)\bslurm_ft\b.*\bkeep\(")


def watch(script: str, on_expected: Callable[[], None]) -> None:
    """Calls `on_expected` at each sign: now for the script's source, and later when a framework is imported."""
    source = read_script(script)
    uses_keep = USES_KEEP.search(source) is not None
    if uses_keep:
        on_expected()
    if not automatic.enabled():
        return
    if not uses_keep and USES_FRAMEWORK.search(source):
        on_expected()
    for name in FRAMEWORKS:
        after_import(name, lambda module: on_expected())
