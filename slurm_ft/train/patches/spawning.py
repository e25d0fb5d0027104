"""Prepares the processes that multiprocessing spawns, which inherit nothing. Needs only the standard library."""

from __future__ import annotations

from collections.abc import Callable
from types import ModuleType
from typing import Any

from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap

_codes: list[Callable[[], str]] = []


def run_in_spawned_children(code: Callable[[], str]) -> None:
    """Makes each process that multiprocessing spawns run `code()`, before it imports the program."""
    _codes.append(code)
    after_import("multiprocessing.spawn", _patch)


@applying("spawned_children")
def _patch(spawn: ModuleType) -> None:
    @wrap("spawned_children", spawn, "get_preparation_data")
    def get_preparation_data(original: Callable[..., Any], name: str) -> Any:
        return {**original(name), "slurm_ft": [_RunsWhenUnpickled(code()) for code in _codes]}


class _RunsWhenUnpickled:
    def __init__(self, code: str) -> None:
        self._code = code

    def __reduce__(self) -> tuple[Any, ...]:
        return exec, (self._code, {})
