"""Observes the ways out of a program that bypass the bootstrap. Needs only the standard library."""

from __future__ import annotations

import _sitebuiltins
import functools
import os
import sys
from collections.abc import Callable
from typing import Any

from slurm_ft.train.patches.wrapping import replace, wrap


def before_direct_exit(callback: Callable[[], None]) -> None:
    """Calls `callback()` before this process calls `os._exit(0)` or replaces itself. Forked children do not count."""
    pid = os.getpid()

    def watch(name: str) -> None:
        original = getattr(os, name)

        @functools.wraps(original)
        def leave(*args: Any, **kwargs: Any) -> Any:
            has_failed = name == "_exit" and any([*args, *kwargs.values()])
            if os.getpid() == pid and not has_failed:
                callback()
            return original(*args, **kwargs)

        leave.__module__ = "os"  # pickle finds a function by this name
        replace("exits", os, name, leave)

    for name in ("_exit", "execv", "execve"):  # the other exec functions call these
        watch(name)


def before_sys_exit(callback: Callable[[object], None]) -> None:
    """Passes the argument of each call of `sys.exit`, or of the built-in `exit` or `quit`, to `callback`."""

    @wrap("sys_exit", _sitebuiltins.Quitter, "__call__")
    def quit(original: Any, self: Any, code: object = None) -> None:
        callback(code)
        original(self, code)

    @wrap("sys_exit", sys, "exit")
    def exit(original: Any, code: object = None, /) -> None:
        callback(code)
        original(code)


def before_excepthook(callback: Callable[[BaseException], None]) -> None:
    """Passes an uncaught exception to `callback`, before it is printed."""

    @wrap("excepthook", sys, "excepthook")
    def excepthook(original: Any, kind: Any, error: BaseException, trace: Any) -> None:
        callback(error)
        original(kind, error, trace)
