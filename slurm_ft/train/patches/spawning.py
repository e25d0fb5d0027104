"""Prepares the processes that multiprocessing starts without a fork of the rank. Needs only the standard library.

They inherit nothing from it. Since Python 3.14, that is the default: a fork server imports the program, and the workers
are its children.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from slurm_ft.node.rank_command import BOOTSTRAP
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.signal_mask import block_sigterm, unblock_sigterm
from slurm_ft.train.patches.wrapping import assign, wrap

Call = tuple[Callable[..., None], Callable[[], tuple[Any, ...]]]
"""A top-level function, and what returns its arguments when a process starts. The arguments must be literals."""

CALLS_FUNCTION = """
import sys
working_directory = [sys.path.pop(0)] if sys.path[:1] == [""] else []
try:
    import runpy
    runpy.run_path({bootstrap!r})["find_own_package"]()
    from {module} import {name}
except Exception:  # the program has chosen an older Python for its children
    pass
else:
    {name}(*{arguments!r})
finally:
    sys.path[:0] = working_directory
"""
"""Runs under `python -c`, where a file in the working directory would replace a standard module."""
SERVER_IMPORT = "from multiprocessing.forkserver import main; "
"""Precedes the call of `main` in the command line of a fork server."""

_in_children: list[Call] = []
_in_server: list[Call] = []


def call_in_children(function: Callable[..., None], arguments: Callable[[], tuple[Any, ...]] = tuple) -> None:
    """Makes each spawned process call `function(*arguments())`, before it imports the program.

    So does each child of a fork server, but it has the server's imports by then.
    """
    _in_children.append((function, arguments))
    after_import("multiprocessing.spawn", _patch_preparation)


def call_in_fork_server(function: Callable[..., None], arguments: Callable[[], tuple[Any, ...]] = tuple) -> None:
    """Makes a fork server call `function(*arguments())`, before it imports the program."""
    _in_server.append((function, arguments))
    after_import("multiprocessing.util", _patch_server_start)


def block_sigterm_until_run() -> None:
    """In a new child, lets only the threads that start after its imports, and the main thread, receive SIGTERM."""

    @applying("worker_threads")
    def patch(module: ModuleType) -> None:
        @wrap("worker_threads", module.BaseProcess, "_bootstrap")
        def bootstrap(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            unblock_sigterm()
            return original(*args, **kwargs)

        block_sigterm()

    after_import("multiprocessing.process", patch)


def keep_fork_as_default() -> None:
    """For a process that gets its code by value, which a fork server cannot import.

    Unlike after `set_start_method`, the program can still choose another method.
    """

    @applying("default_fork")
    def patch(module: ModuleType) -> None:
        assign(module._default_context, "_default_context", module._concrete_contexts["fork"])

    if sys.version_info >= (3, 14):
        after_import("multiprocessing.context", patch)


def _source(calls: list[Call]) -> str:
    return "".join(
        CALLS_FUNCTION.format(
            bootstrap=BOOTSTRAP, module=function.__module__, name=function.__name__, arguments=arguments()
        )
        for function, arguments in calls
    )


@applying("spawned_children")
def _patch_preparation(spawn: ModuleType) -> None:
    @wrap("spawned_children", spawn, "get_preparation_data")
    def get_preparation_data(original: Callable[..., Any], name: str) -> Any:
        return {**original(name), "slurm_ft": _RunsWhenUnpickled(_source(_in_children))}


@applying("spawned_children")
def _patch_server_start(util: ModuleType) -> None:
    @wrap("spawned_children", util, "spawnv_passfds")
    def spawnv_passfds(original: Callable[..., Any], path: Any, args: list[Any], passfds: Any) -> Any:
        index = args.index("-c") + 1 if "-c" in args else None
        if index is not None and SERVER_IMPORT in args[index]:
            args = list(args)
            prelude = f"exec({_source(_in_server)!r}, {{}}); "
            args[index] = args[index].replace(SERVER_IMPORT, SERVER_IMPORT + prelude, 1)
        return original(path, args, passfds)


class _RunsWhenUnpickled:
    def __init__(self, code: str) -> None:
        self._code = code

    def __reduce__(self) -> tuple[Any, ...]:
        return exec, (self._code, {})
