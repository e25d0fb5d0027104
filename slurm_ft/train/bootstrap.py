"""Runs a rank's Python program as if Python had been started on it, and observes it.

    python bootstrap.py script.py ARGS | -m module ARGS | -c code ARGS

The agent puts this file in front of the program of a rank whose command is a Python. It sends what torchft logs to the
agent, leaves a traceback as torch elastic's `@record` would, serves the replica's TCPStore from rank 0, mends what
torch and torchft do wrong when something dies or ends (survivors.py, mended.py), and then runs the program in the real
`__main__`, with its own sys.argv and sys.path.

It uses the standard library alone and is run by its path: the program's Python needs no slurm-ft.
"""

from __future__ import annotations

import builtins
import contextlib
import ctypes
import faulthandler
import functools
import importlib.abc
import importlib.machinery
import importlib.util
import json
import os
import pkgutil
import runpy
import signal
import sys
import time
import traceback
from collections.abc import Callable
from types import ModuleType, TracebackType
from typing import Any


def _load(name: str, file: str) -> ModuleType:
    """Load a file of this folder as the module `name`."""
    path = os.path.join(os.path.dirname(os.path.abspath(__file__)), file)
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    spec.loader.exec_module(module)
    return module


OWN_FILES = {__file__, runpy.__file__, "<frozen runpy>"}
"""Files whose frames stand above the program's own in a traceback, and are cut from it."""


class _AfterImport(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Calls `then(module)` right after the program has imported a module, so that a program without it pays
    nothing. A program may ask whether the module is there before it imports it."""

    def __init__(self, name: str, then: Callable[[ModuleType], None]) -> None:
        self._name, self._then, self._asks = name, then, False

    def find_spec(self, fullname: str, path: Any, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        if fullname != self._name or self._asks:
            return None
        self._asks = True  # the others, and not this one again
        try:
            spec = importlib.util.find_spec(fullname)
        finally:
            self._asks = False
        if spec is not None and spec.loader is not None:
            self._loader, spec.loader = spec.loader, self
        return spec

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        if self in sys.meta_path:  # or the program has kept the spec, and makes the module by hand
            sys.meta_path.remove(self)
        module.__loader__ = self._loader  # who asks the module for its files must find who knows them
        if module.__spec__ is not None:
            module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._then(module)


def _after_import(name: str, then: Callable[[ModuleType], None]) -> None:
    imported = sys.modules.get(name)
    if imported is not None:  # by the zygote
        then(imported)
    else:
        sys.meta_path.insert(0, _AfterImport(name, then))


_stores: list[Any] = []
"""Kept here, the store serves as long as this process lives; each attempt has a port of its own."""


def _serve_store() -> None:
    """Have the replica's store served where torchft's Manager expects it, unless a torchrun between the agent and this
    rank does so."""
    if os.environ["RANK"] == "0" and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True":
        _after_import("torch.distributed", _serve)


def _serve(module: ModuleType) -> None:
    if module.is_available():
        address, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
        _stores.append(module.TCPStore(address, port, is_master=True, wait_for_workers=False, multi_tenant=True))


def _watch_torchft(channel: Any) -> None:
    """Have this rank leave a replica that is gone when its agent says so (see survivors.py)."""
    survivors = _own_module("survivors")
    _own_module("progress").COMMANDS["abort"] = lambda order: survivors.leave(str(order.get("member")))
    _after_import("torchft.process_group", survivors.install_store)
    _after_import("torchft.manager", lambda module: survivors.install(module, survivors.defaults(), channel.send))


def _mend() -> None:
    mended = _own_module("mended")
    _after_import("torch.nn.parallel.distributed", mended.free_group_last)
    _after_import("torch.distributed.rendezvous", mended.part_groups)
    _after_import("torch.distributed.rendezvous", mended.meet_in_own_files)
    _after_import("torchft.checkpointing.http_transport", mended.give_own_address)
    _after_import("torchtitan.experiments.torchft.manager", mended.ask_before_forward)
    _after_import("torchtitan.experiments.torchft.checkpoint", mended.give_state_of_today)
    _after_import("wandb", mended.resume_offline)
    for ours, classes in mended.CLASSES.items():
        theirs = next(iter(classes.values()))[0]
        _after_import(ours, mended.use_ours)  # also where the program imports it first, and torchft through it
        _after_import(theirs, functools.partial(_import_if_possible, ours))


def _import_if_possible(name: str, _: ModuleType) -> None:
    with contextlib.suppress(ImportError, SyntaxError):  # the program's Python is too old for it
        importlib.import_module(name)


def _watch_optimizers(channel: Any) -> None:
    """Tell the agent of the program's optimizer steps and weights (see weights.py), whether a checkpoint was loaded
    before, and how much this rank works (pace.py)."""
    weights = _own_module("weights")

    def report(kind: str, **fields: Any) -> None:
        channel.send(kind, **fields, **(weights.resumed() if kind == "stepped" else {}))

    _after_import("torch", weights.watch_loading)
    watch = weights.Watch(report)
    _after_import("torch.optim.optimizer", watch.watch_optimizers)
    _after_import("torch.optim.optimizer", functools.partial(_own_module("utilization").watch, channel.send))
    _after_import("torch.nn.parallel.distributed", watch.watch_parallel)


def _leave_error_file(value: BaseException, text: str) -> None:
    path = os.environ.get("TORCHELASTIC_ERROR_FILE")
    if not path or os.path.exists(path):  # `@record` was there first and knows more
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
        _leave_error_file(value, text)


def set_import_path(arguments: list[str]) -> None:
    """Put the place that this program may import its own modules from in front, as Python itself would."""
    if getattr(sys.flags, "safe_path", sys.flags.isolated):  # python -P or -I: there is none
        return
    first = arguments[0]
    if first == "-m":
        sys.path[0] = os.getcwd()
    elif first == "-c":
        sys.path[0] = ""
    else:
        sys.path[0] = _absolute(first) if _has_main(first) else os.path.dirname(os.path.realpath(first))


def _has_main(path: str) -> bool:
    """Is this a folder or a zip file with a `__main__.py`, rather than a script?"""
    return pkgutil.get_importer(path) is not None


def _absolute(path: str) -> str:
    return os.path.join(os.getcwd(), path)


def _run(arguments: list[str]) -> None:
    first = arguments[0]
    set_import_path(arguments)
    sys.argv = ["-c", *arguments[2:]] if first == "-c" else arguments[first == "-m" :]
    if first == "-m" or (first != "-c" and _has_main(first)):
        name = arguments[1] if first == "-m" else "__main__"
        runpy._run_module_as_main(name, alter_argv=first == "-m")  # type: ignore[attr-defined]
        return
    main = sys.modules["__main__"].__dict__
    names = {"__name__": "__main__", "__builtins__": builtins, "__doc__": None, "__package__": None}
    if first == "-c":
        source, file = arguments[1].encode(), "<string>"
    else:
        with open(first, "rb") as script:
            source, file = script.read(), _absolute(first)
        names["__file__"] = file
    code = compile(source, file, "exec", dont_inherit=True)  # or our `from __future__` would be the program's
    main.clear()
    main.update(names, __spec__=None, __loader__=None)
    exec(code, main)


class _OwnPackage(importlib.abc.MetaPathFinder):
    """Finds the package `slurm_ft` that this file belongs to; asked last, so one of the program's Python wins."""

    def find_spec(self, fullname: str, path: Any, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        if fullname != "slurm_ft":
            return None
        folder = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
        file = os.path.join(folder, "__init__.py")
        return importlib.util.spec_from_file_location(fullname, file, submodule_search_locations=[folder])


def _own_module(name: str) -> ModuleType:
    """A module beside this file under its full name: a program that imports it gets the same one, so the rank
    has one channel. By its path where the program's Python is too old for the package around it."""
    full = f"slurm_ft.train.{name}"
    try:
        return importlib.import_module(full)
    except (ImportError, SyntaxError):
        return _load(full, f"{name}.py")


def find_own_package() -> None:
    if not any(isinstance(finder, _OwnPackage) for finder in sys.meta_path):
        sys.meta_path.append(_OwnPackage())


def _deaf_unnoticed() -> None:
    """Ranks do not die of the signal by which Slurm warns all processes of a step. Many programs take up a signal only
    where nobody has: for this Python it has its default action, whatever the kernel does."""
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        if signal.getsignal(number) is signal.SIG_IGN:
            before = signal.pthread_sigmask(signal.SIG_BLOCK, [number])
            signal.signal(number, signal.SIG_DFL)
            ctypes.CDLL(None).signal(int(number), ctypes.c_void_p(1))  # SIG_IGN
            signal.pthread_sigmask(signal.SIG_SETMASK, before)


CRASH_GRACE, EXIT_GRACE = 3.0, 30.0
"""Seconds that a process has to exit after an uncaught exception, and after sys.exit() with an error."""


def _report_crash(channel: Any, error: BaseException) -> None:
    """Tell the agent that the main thread has failed: another thread or an exit handler may keep the process alive."""
    code, grace = 1, CRASH_GRACE
    if isinstance(error, SystemExit):  # Hydra, for one, turns exceptions into sys.exit(1)
        code, grace = error.code % 256 if isinstance(error.code, int) else int(error.code is not None), EXIT_GRACE
    if channel is not None and code:
        channel.send("crashed", code=code, grace=grace)
        channel.flush()


def main() -> None:
    faulthandler.enable()
    _deaf_unnoticed()
    find_own_package()
    progress = _own_module("progress")
    channel = progress.channel()
    if channel is not None:
        faulthandler.register(progress.STACKS_SIGNAL, all_threads=True)
        progress.observe_torchft(channel)
        _watch_torchft(channel)
        _watch_optimizers(channel)
        _serve_store()
        _mend()
        with contextlib.suppress(ImportError, SyntaxError):  # the program's Python is too old, or has an older slurm-ft
            importlib.import_module("slurm_ft.storage").protect_output()
    sys.excepthook = _excepthook
    try:
        _run(sys.argv[1:])
    except BaseException as error:
        _report_crash(progress.channel(), error)
        raise


if __name__ == "__main__":
    # The program takes over this very namespace, so what outlives it must live in another.
    _load("_slurm_ft_bootstrap", "bootstrap.py").main()
