"""Reads and sets the fields of a config by the names that they have had in any version."""

from __future__ import annotations

from typing import Any

from slurm_ft.train.patches.titan.engine.release import release
from slurm_ft.train.patches.titan.fields import read, write

RENAMED = {
    "checkpoint.": "checkpointer.",
    "lr_scheduler.": "optim.lr_scheduler.",
    "training.max_norm": "optim.max_norm",
    **release.RENAMED,
}


def field_name(path: str) -> str:
    return next((new + path.removeprefix(old) for old, new in RENAMED.items() if path.startswith(old)), path)


def get_field(config: Any, path: str) -> Any:
    return read(config, field_name(path))


def set_field(config: Any, path: str, value: Any) -> None:
    if path in release.SWITCHES:
        _switch(config, *release.SWITCHES[path], is_on=value)
    else:
        write(config, field_name(path), value)


def _switch(config: Any, path: str, kind: type, is_on: bool) -> None:
    """Adds or removes a section, or an item of a list. One that is there keeps its settings."""
    current = read(config, path)
    if not isinstance(current, list):
        write(config, path, (current or kind()) if is_on else None)
    elif not is_on:
        write(config, path, [item for item in current if not isinstance(item, kind)])
    elif not any(isinstance(item, kind) for item in current):
        write(config, path, [*current, kind()])
