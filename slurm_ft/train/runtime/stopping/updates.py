"""Tells a signal handler whether it has interrupted a state's update. It needs only the standard library."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from slurm_ft.train.patches import observer

_is_in_optimizer = False
_open_blocks = 0


def watch() -> None:
    """Makes each `optimizer.step()` count as an update."""
    observer.before_update.subscribe(lambda optimizer, step: _set_in_optimizer(True))
    observer.after_update.subscribe(lambda step: _set_in_optimizer(False))


def _set_in_optimizer(value: bool) -> None:
    global _is_in_optimizer
    _is_in_optimizer = value


@contextlib.contextmanager
def updating() -> Iterator[None]:
    global _open_blocks
    _open_blocks += 1
    try:
        yield
    finally:
        _open_blocks -= 1


def is_updating() -> bool:
    return _is_in_optimizer or _open_blocks > 0
