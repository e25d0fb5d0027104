"""Observes which environment variables a program reads. Needs only the standard library."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from slurm_ft.train.events import Publisher
from slurm_ft.train.patches.wrapping import replace

ACCESSORS = (__name__, "os", "collections.abc", "_collections_abc", "slurm_ft.train.patches.observer")
"""The modules between a program's access and its observer."""

_environ: Any = type(os.environ)
_originals: dict[str, Any] = {}
_is_installed = False
_uncopied: list[str] = []
"""The names that a copy of the environment would read next, last one first."""


def find_caller() -> FrameType:
    """Returns the frame whose access to os.environ is being observed."""
    frame = sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__") not in ACCESSORS:  # the subscriber's own frames
        frame = frame.f_back
    while frame.f_back and frame.f_globals.get("__name__") in ACCESSORS:
        frame = frame.f_back
    return frame


def _iterate(variables: Any) -> Any:
    _uncopied[:] = reversed(list(_originals["__iter__"](variables)))
    return _originals["__iter__"](variables)


def _read(variables: Any, name: object) -> Any:
    """Also serves os.environb, which has the same class. subprocess even tries a name in bytes on os.environ."""
    if _uncopied[-1:] == [name]:
        del _uncopied[-1:]
    elif isinstance(name, (str, bytes)):
        before_read.emit(os.fsdecode(name))
    return _originals["__getitem__"](variables, name)


def _install() -> None:
    global _is_installed
    if not _is_installed:  # it may be below a later patch: applied again, the two would call each other
        _is_installed = True
        _originals.update(__getitem__=_environ.__getitem__, __iter__=_environ.__iter__)
        replace("variables", _environ, "__getitem__", _read)
        replace("variables", _environ, "__iter__", _iterate)


def unsubscribe(subscriber: Callable[[str], None]) -> None:
    """Also removes the patch if it has no further use, and nobody has applied another on top."""
    global _is_installed
    before_read.unsubscribe(subscriber)
    if not before_read.subscribers and _environ.__getitem__ is _read:
        _is_installed = False
        for name, original in _originals.items():
            replace("variables", _environ, name, original)


before_read: Publisher[Callable[[str], None]] = Publisher(_install)
"""Has the name of the variable. Copying the whole environment does not count."""
