"""Observes which environment variables a program reads. Needs only the standard library."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection
from types import FrameType
from typing import Any

from slurm_ft.train.patches.wrapping import replace

ACCESSORS = (__name__, "os", "collections.abc", "_collections_abc", "slurm_ft.train.patches.resources")
"""The modules between a program's access and its observer."""


def on_read(names: Collection[str], callback: Callable[[], None]) -> None:
    """Calls `callback()` before one of these variables is read. Copying the whole environment does not count."""
    _observe(lambda name: callback() if name in names else None)


def on_any_read(callback: Callable[[str, FrameType], None]) -> Callable[[], None]:
    """Like `on_read`, for `callback(name, reading frame)`. Returns a function that removes the patch.

    The calls continue if another patch has been applied on top.
    """
    return _observe(lambda name: callback(name, find_caller()))


def find_caller() -> FrameType:
    """Returns the frame whose access to os.environ is being observed."""
    frame = sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__") not in ACCESSORS:  # the observer's own frames
        frame = frame.f_back
    while frame.f_back and frame.f_globals.get("__name__") in ACCESSORS:
        frame = frame.f_back
    return frame


def _observe(callback: Callable[[str], None]) -> Callable[[], None]:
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
        else:
            callback(name)
        return getitem(variables, name)

    def remove() -> None:
        if environ.__getitem__ is record_read:
            replace(environ, "__getitem__", getitem)
            replace(environ, "__iter__", iterate)

    replace(environ, "__getitem__", record_read)
    replace(environ, "__iter__", record_iteration)
    return remove
