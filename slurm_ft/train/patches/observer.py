"""Turns what a program does into events: updates, saves, loads and file operations. Needs only the standard library.

Each of them is hooked here, once. Features subscribe to the events, and add no hooks of their own. Reads of environment
variables are in environ.py.
"""

from __future__ import annotations

import functools
import os
import sys
import weakref
from collections.abc import Callable
from types import ModuleType
from typing import Any

from slurm_ft.train.events import Publisher
from slurm_ft.train.patches.compiler import never_compile
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import replace, wrap

WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC


def _on_import(patches: dict[str, Callable[[Any], None]]) -> Callable[[], None]:
    """Returns a function that applies each patch once, when the program imports its module."""

    @functools.cache
    def install() -> None:
        for module, patch in patches.items():
            after_import(module, patch)

    return install


# Updates


class StepCounter:
    """Counts training steps. One may call several optimizers, so the next begins when one of them is called again."""

    def __init__(self) -> None:
        self.steps = 0
        # By ID, because an optimizer need not be hashable.
        self.optimizers: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        """The optimizers that have stepped in this process."""
        self._in_this_step: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    def count(self, optimizer: Any) -> int:
        if not self._in_this_step or id(optimizer) in self._in_this_step:
            self.steps += 1
            self._in_this_step.clear()
        self._in_this_step[id(optimizer)] = optimizer
        self.optimizers[id(optimizer)] = optimizer
        return self.steps


counter = StepCounter()


def _is_compiling(torch: Any) -> bool:
    """Looks at each call, because the hooks are installed before torch has imported its `compiler`."""
    is_public = hasattr(torch, "compiler") and hasattr(torch.compiler, "is_compiling")  # from torch 2.3
    return bool(torch.compiler.is_compiling() if is_public else torch._utils.is_compiling())


@applying("updates")
def _hook_before_step(module: ModuleType) -> None:
    def hook(optimizer: Any, args: Any, kwargs: Any) -> None:
        if not _is_compiling(module.torch):  # stay out of torch.compile's trace
            before_update.emit(optimizer, counter.count(optimizer))

    module.register_optimizer_step_pre_hook(hook)


@applying("updates")
def _hook_after_step(module: ModuleType) -> None:
    def hook(optimizer: Any, args: Any, kwargs: Any) -> None:
        if not _is_compiling(module.torch):
            after_update.emit(counter.steps)

    _count_steps()
    module.register_optimizer_step_post_hook(hook)


@applying("new_optimizers")
def _hook_new_optimizer(module: ModuleType) -> None:
    @wrap("new_optimizers", module.Optimizer, "__init__")
    def init(original: Any, *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        if not _is_compiling(module.torch):
            after_new_optimizer.emit()


after_new_optimizer: Publisher[Callable[[], None]] = Publisher(
    _on_import({"torch.optim.optimizer": _hook_new_optimizer})
)
_count_steps = _on_import({"torch.optim.optimizer": _hook_before_step})
before_update: Publisher[Callable[[Any, int], None]] = Publisher(_count_steps)
"""Precedes each `optimizer.step()`, with the optimizer and the number of the training step in this process, from 1."""
after_update: Publisher[Callable[[int], None]] = Publisher(_on_import({"torch.optim.optimizer": _hook_after_step}))


# Saves and loads


@applying("saves")
def _hook_torch_save(torch: ModuleType) -> None:
    @wrap("saves", torch, "save")
    def save(original: Any, obj: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
        before_save.emit(f, obj)
        result = original(obj, f, *args, **kwargs)
        after_save.emit(f, obj)
        return result


@applying("saves")
def _hook_safetensors_save(module: ModuleType) -> None:
    @wrap("saves", module, "serialize_file")  # preloaded modules have their own references to save_file()
    def serialize_file(original: Any, *args: Any, **kwargs: Any) -> Any:
        file = args[1] if len(args) > 1 else kwargs.get("filename")  # another signature must not fail the save
        before_save.emit(file, None)
        result = original(*args, **kwargs)
        after_save.emit(file, None)
        return result


@applying("loads")
def _hook_torch_load(torch: ModuleType) -> None:
    @wrap("loads", torch, "load")
    def load(original: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
        value = original(f, *args, **kwargs)
        after_load.emit(f)
        return value


@applying("loads")
def _hook_mapped_storage(torch: ModuleType) -> None:
    map_file = torch.UntypedStorage.from_file

    def from_file(filename: Any, *args: Any, **kwargs: Any) -> Any:
        storage = map_file(filename, *args, **kwargs)
        is_part_of_load = sys._getframe(1).f_globals.get("__name__") == "torch.serialization"  # which may still fail
        if not is_part_of_load:
            after_map.emit(filename)
        return storage

    replace("loads", torch.UntypedStorage, "from_file", staticmethod(from_file))


@applying("loads")
def _hook_safetensors_load(module: ModuleType) -> None:
    @wrap("loads", module, "safe_open")
    def safe_open(original: Any, filename: Any, *args: Any, **kwargs: Any) -> Any:
        file = original(filename, *args, **kwargs)
        after_map.emit(filename)
        return file


_hook_saves = _on_import({"torch": _hook_torch_save, "safetensors.torch": _hook_safetensors_save})
before_save: Publisher[Callable[[Any, Any], None]] = Publisher(_hook_saves)
"""Precedes torch.save(), with the path or file object and the object. For a write of safetensors, that is None."""
after_save: Publisher[Callable[[Any, Any], None]] = Publisher(_hook_saves)
"""Follows such a save with the same arguments, unless it has raised an error."""
after_load: Publisher[Callable[[Any], None]] = Publisher(_on_import({"torch": _hook_torch_load}))
"""Follows a successful torch.load(), with the path or file object."""
after_map: Publisher[Callable[[Any], None]] = Publisher(
    _on_import({"torch": _hook_mapped_storage, "safetensors.torch": _hook_safetensors_load})
)
"""Follows the opening of a file of tensors without torch.load(), as by safetensors."""


def path_of(file: Any) -> str | None:
    """Returns the path of a path or file object, or None for a buffer or a descriptor."""
    name = file if isinstance(file, os.PathLike) else getattr(file, "name", file)
    return os.fsdecode(name) if is_path(name) else None


def is_path(file: Any) -> bool:
    return isinstance(file, (str, bytes, os.PathLike))


# Audit events

_audit_events: dict[str, Publisher[Callable[..., None]]] = {}


def audit_event(name: str) -> Publisher[Callable[..., None]]:
    """Returns an event of `sys.audit`. An audit hook cannot be removed and slows down id(), so all share one."""
    if not _audit_events:
        never_compile(_dispatch)
        with applying("audit_hook"):
            sys.addaudithook(_dispatch)
    return _audit_events.setdefault(name, Publisher())


def _dispatch(name: str, arguments: tuple[Any, ...]) -> None:
    if name in _audit_events:
        _audit_events[name].emit_safely(*arguments)


# Files. The workers of a data loader open one for each sample, so they emit none of these events.


def is_loader_worker() -> bool:
    get_worker_info = getattr(sys.modules.get("torch.utils.data"), "get_worker_info", None)
    return get_worker_info is not None and get_worker_info() is not None


def path_in(name: Any, dir_fd: int) -> str:
    folder = "" if dir_fd < 0 else os.readlink(f"/proc/self/fd/{dir_fd}")
    return os.path.join(folder, os.fsdecode(name))


def _on_open(file: Any, mode: str | None, flags: int) -> None:
    if not is_path(file) or is_loader_worker():
        return
    if flags & WRITE_FLAGS:
        before_write.emit_safely(os.fsdecode(file), flags)
    else:
        before_read.emit_safely(os.fsdecode(file), mode is None)


def _on_rename(source: Any, target: Any, source_fd: int, target_fd: int) -> None:
    if not is_loader_worker():
        before_rename.emit_safely(path_in(source, source_fd), path_in(target, target_fd))


def _on_remove(file: Any, dir_fd: int) -> None:
    if not is_loader_worker():
        before_remove.emit_safely(path_in(file, dir_fd))


def _watch_files() -> None:
    audit_event("open").subscribe(_on_open)
    audit_event("os.rename").subscribe(_on_rename)
    audit_event("os.remove").subscribe(_on_remove)


before_read: Publisher[Callable[[str, bool], None]] = Publisher(_watch_files)
"""Has the path, and whether the program uses os.open() instead of open()."""
before_write: Publisher[Callable[[str, int], None]] = Publisher(_watch_files)
"""Has the path and the flags of os.open()."""
before_rename: Publisher[Callable[[str, str], None]] = Publisher(_watch_files)
before_remove: Publisher[Callable[[str], None]] = Publisher(_watch_files)
