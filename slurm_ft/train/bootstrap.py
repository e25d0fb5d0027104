"""Runs a rank's Python program as `python` would, with slurm-ft's hooks installed.

    python bootstrap.py [--wrapped] script.py ARGS | -m module ARGS | -c code ARGS

The agent inserts this file into a Python command, and agent/hook into the `--wrapped` ones that another command starts.
It installs the hooks (hooks.py), writes uncaught exceptions to an error file like torch elastic's `@record`, and runs
the program in the real `__main__` with its own sys.argv and sys.path.

It is run by path and needs only the standard library, so slurm-ft need not be installed in the program's environment.
"""

from __future__ import annotations

import builtins
import contextlib
import ctypes
import faulthandler
import importlib.abc
import importlib.machinery
import importlib.util
import json
import linecache
import os
import pkgutil
import random
import runpy
import signal
import sys
import textwrap
import time
import traceback
from types import CodeType, ModuleType, TracebackType
from typing import Any


def _load(name: str, path: str) -> ModuleType:
    """Loads the file at `path` as the module `name`."""
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    spec.loader.exec_module(module)
    return module


OWN_FILES = {__file__, runpy.__file__, "<frozen runpy>"}
"""Files whose leading frames are removed from the program's tracebacks."""


def _write_error_file(value: BaseException, text: str) -> None:
    path = os.environ.get("TORCHELASTIC_ERROR_FILE")
    if not path or os.path.exists(path):  # keep the more detailed file of `@record`
        return
    message = {
        "message": f"{type(value).__name__}: {value}",
        "extraInfo": {"py_callstack": text, "timestamp": str(int(time.time()))},
    }
    with contextlib.suppress(OSError), open(path, "w", encoding="utf-8") as file:
        json.dump({"message": message}, file)


def _excepthook(kind: type[BaseException], value: BaseException, trace: TracebackType | None) -> None:
    while trace is not None and trace.tb_frame.f_code.co_filename in OWN_FILES:
        trace = trace.tb_next
    text = "".join(traceback.format_exception(kind, value, trace))
    sys.stderr.write(text)
    if not issubclass(kind, KeyboardInterrupt):
        _write_error_file(value, text)


def set_import_path(arguments: list[str]) -> None:
    """Sets sys.path[0] as Python would for this command line."""
    if getattr(sys.flags, "safe_path", sys.flags.isolated):  # python -P and -I add no such entry
        return
    first = arguments[0]
    if first == "-m":
        sys.path[0] = os.getcwd()
    elif first == "-c":
        sys.path[0] = ""
    elif _has_main(first):
        sys.path[0] = _absolute(first)
    else:
        sys.path[0] = os.path.dirname(os.path.realpath(first))


def _has_main(path: str) -> bool:
    """Returns whether `path` is a directory or zip file, from which Python runs `__main__.py`."""
    return pkgutil.get_importer(path) is not None


def _absolute(path: str) -> str:
    return os.path.join(os.getcwd(), path)


def _run(arguments: list[str]) -> None:
    """Runs a script, `-m module` or `-c code` as Python would. Replaces sys.argv and the contents of `__main__`."""
    first = arguments[0]
    set_import_path(arguments)
    if first == "-m":
        sys.argv = arguments[1:]
        runpy._run_module_as_main(arguments[1], alter_argv=True)  # type: ignore[attr-defined]
    elif first == "-c":
        sys.argv = ["-c", *arguments[2:]]
        code = _compile_command(arguments[1])
        exec(code, _reset_main())
    elif _has_main(first):
        sys.argv = list(arguments)
        runpy._run_module_as_main("__main__", alter_argv=False)  # type: ignore[attr-defined]
    else:
        sys.argv = list(arguments)
        with open(first, "rb") as script:
            source = script.read()
        file = _absolute(first)
        code = _compile(source, file)
        exec(code, _reset_main(__file__=file))


def _compile(source: bytes, file: str) -> CodeType:
    return compile(source, file, "exec", dont_inherit=True)  # do not pass on this file's `from __future__`


def _compile_command(source: str) -> CodeType:
    """Compiles the argument of `python -c`."""
    first_statement = next((line for line in source.split("\n") if line.strip()), "")
    is_indented = first_statement.startswith((" ", "\t"))
    if is_indented and sys.version_info >= (3, 14):
        source = textwrap.dedent(source)
    code = _compile(source.encode(), "<string>")
    if sys.version_info >= (3, 13):  # tracebacks show its lines
        with contextlib.suppress(AttributeError, TypeError):
            linecache._register_code(code, source, "<string>")
    return code


def _reset_main(**more_names: str) -> dict[str, Any]:
    """Gives `__main__` the globals with which Python starts a program, and returns them."""
    names = sys.modules["__main__"].__dict__
    names.clear()
    names.update(__name__="__main__", __builtins__=builtins, __doc__=None, __package__=None)
    names.update(more_names, __spec__=None, __loader__=None)
    return names


class _OwnPackage(importlib.abc.MetaPathFinder):
    """Finds the slurm_ft package that contains this file, which is the agent's.

    It precedes the other finders: a slurm-ft in the program's environment may be of another version, and a rank must
    send the packets that its agent expects.
    """

    def find_spec(self, fullname: str, path: Any, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        if fullname != "slurm_ft":
            return None
        directory = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
        file = os.path.join(directory, "__init__.py")
        return importlib.util.spec_from_file_location(fullname, file, submodule_search_locations=[directory])


def find_own_package() -> None:
    """Makes `import slurm_ft` load the agent's package, whatever the program's environment has."""
    if not any(isinstance(finder, _OwnPackage) for finder in sys.meta_path):
        sys.meta_path.insert(0, _OwnPackage())


def _hide_ignored_signals() -> None:
    """Makes Python report SIG_DFL for SIGUSR1 and SIGUSR2 while the kernel still ignores them.

    Ranks ignore the signal with which Slurm warns a job step of its time limit. But many programs install their handler
    only if the signal has its default action.
    """
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        if signal.getsignal(number) is signal.SIG_IGN:
            before = signal.pthread_sigmask(signal.SIG_BLOCK, [number])
            signal.signal(number, signal.SIG_DFL)
            ctypes.CDLL(None).signal(int(number), ctypes.c_void_p(1))  # SIG_IGN
            signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _hooks_can_load() -> bool:
    """Returns False in a Python that is too old or incomplete. A wrapper's helper, such as conda, must still run."""
    try:
        importlib.import_module("slurm_ft.train.hooks")
    except Exception:
        return False
    return True


def preload_for(command: list[str], entry: str) -> ModuleType | None:
    """Has a zygote run the program if one can, and then never returns. Otherwise returns train/preload/start.py.

    Returns None if this process has no use for a zygote.
    """
    is_forked = "_slurm_ft_preloader" in sys.modules
    if is_forked or not os.environ.get("SLURM_FT_ZYGOTES"):
        return None
    if not hasattr(sys, "stdlib_module_names"):  # the tracer needs Python 3.10
        return None
    try:
        start = importlib.import_module("slurm_ft.train.preload.start")
    except ImportError:
        return None
    start.hand_over(command, entry)
    return start


def continue_in_fork(entry: str, arguments: list[str], draws: int) -> None:
    """Runs the program of a process that has handed it over with `preload_for`."""
    if entry == "launcher":
        _run(arguments)
        return
    options = ["--wrapped"] if entry == "wrapped" else []
    sys.argv = [__file__, *options, *arguments]
    main(draws)


def _install_hooks(channel: Any, command: list[str], wrapped: bool) -> list[str]:
    """Prepares this process for its agent. Returns the command to run, to which a preset may have added options."""
    importlib.import_module("slurm_ft.train.runtime.attachment").begin(wrapped)
    importlib.import_module("slurm_ft.train.hooks").install(channel)
    identity = None
    with contextlib.suppress(ImportError, SyntaxError):  # the program's Python is too old
        importlib.import_module("slurm_ft.util.storage").protect_output()
        identity = importlib.import_module("slurm_ft.train.world.start").install(command)
    if os.environ.get("SLURM_FT_PRESET"):
        command = importlib.import_module("slurm_ft.optional").apply_preset(command, identity or "")
    return command


def main(draws: int = 0) -> None:
    """Installs the hooks, runs the program in sys.argv, and reports how it has ended.

    `draws` is the number of words that the imports in a zygote would have taken from `random`.
    """
    original_argv = getattr(sys, "orig_argv", [])  # since Python 3.10
    interpreter = original_argv[: -len(sys.argv)]  # with its options
    wrapped = sys.argv[1] == "--wrapped"
    if wrapped:
        del sys.argv[1]
    else:
        os.environ.pop("SLURM_FT_TASK", None)  # a launcher that the training program starts does not replace this rank
    faulthandler.enable()
    _hide_ignored_signals()
    find_own_package()
    if wrapped and not _hooks_can_load():
        _run(sys.argv[1:])
        return

    preload = preload_for([*interpreter, *sys.argv[1:]], "wrapped" if wrapped else "rank")
    progress = importlib.import_module("slurm_ft.train.runtime.progress")
    ending = importlib.import_module("slurm_ft.train.runtime.stopping.ending")
    channel = progress.channel()
    command = sys.argv[1:]
    if channel is not None:
        command = _install_hooks(channel, command, wrapped)
    sys.excepthook = _excepthook
    if preload is not None:
        preload.trace()
    if draws:
        random.getrandbits(32 * draws)

    try:
        _run(command)
    except BaseException as error:
        is_success = isinstance(error, SystemExit) and error.code in (None, 0)
        if is_success:
            ending.succeeded.emit()
        ending.report_crash(error)
        raise
    ending.succeeded.emit()


if __name__ == "__main__":
    # The program replaces the contents of __main__, so run from a second copy of this module.
    _load("_slurm_ft_bootstrap", os.path.abspath(__file__)).main()
