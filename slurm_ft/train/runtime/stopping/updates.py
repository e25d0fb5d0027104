"""Tells a signal handler whether it has interrupted a state's update. It needs only the standard library."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from slurm_ft.train.patches import observer

_is_in_optimizer = False
_open_blocks = 0
_after_block: list[Callable[[], None]] = []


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
    if _after_block and not _open_blocks:
        _after_block.pop()()


def call_after_block(callback: Callable[[], None]) -> bool:
    """Calls `callback` when the open `updating` block has succeeded. Returns False if there is no such block."""
    if _open_blocks:
        _after_block[:] = [callback]
    return _open_blocks > 0


def is_in_optimizer() -> bool:
    return _is_in_optimizer
