"""Observes which environment variables a program reads. Needs only the standard library."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from typing import Any

from slurm_ft.train.patches.wrapping import replace


def on_read(names: Collection[str], callback: Callable[[], None]) -> None:
    """Calls `callback()` before one of these variables is read. Copying the whole environment does not count."""
    environ: Any = type(os.environ)
    getitem = environ.__getitem__
    iterate = environ.__iter__
    uncopied: list[str] = []  # the names that a copy would read next, last one first

    def record_iteration(variables: Any) -> Any:
        uncopied[:] = reversed(list(iterate(variables)))
        return iterate(variables)

    def record_read(variables: Any, name: str) -> Any:
        if uncopied[-1:] == [name]:
            del uncopied[-1:]
        elif name in names:
            callback()
        return getitem(variables, name)

    replace(environ, "__getitem__", record_read)
    replace(environ, "__iter__", record_iteration)
