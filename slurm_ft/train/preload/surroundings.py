"""Notices what a program does between two imports that the second one could depend on."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Collection
from importlib.machinery import PathFinder
from types import ModuleType
from typing import Any

from slurm_ft.train.preload.packages import IMPORT_FIRST, LIGHTNING_PACKAGES, globals_of
from slurm_ft.train.world.locations import OWN_PACKAGE

LIBRARY_FOLDERS = ("/site-packages", "/dist-packages")
OUTPUT_HOOKS = ("excepthook", "showwarning")
_MISSING = object()


class Surroundings:
    """The state of the interpreter after the last import. `packages` are those that a zygote imports."""

    def __init__(self, packages: Collection[str]) -> None:
        self._packages = packages
        self._globals: dict[str, tuple[ModuleType, dict[str, Any]]] = {}
        self._handlers = _root_handlers()
        self.remember()

    def remember(self) -> None:
        self._settings = _settings()
        self._path = set(sys.path)
        self._names: set[str] = set()
        self._globals.clear()
        self.remember_new_modules()

    def remember_new_modules(self) -> None:
        """Much faster than `remember`. What the imports have changed in other modules counts as the program's doing."""
        new = sys.modules.keys() - self._names
        self._names |= new
        for name in sorted(new):
            module: Any = sys.modules.get(name)
            package = name.partition(".")[0]
            is_watched = package in self._packages or package in sys.stdlib_module_names
            if is_watched and issubclass(type(module), ModuleType):
                self._globals[name] = module, globals_of(module).copy()

    def find_change(self, next_module: str) -> str:
        """Returns what the program has done since `remember` that importing `next_module` must follow, or ''."""
        if first := IMPORT_FIRST & sys.modules.keys():
            return f"imports {min(first)}"
        for name, value in _settings().items():
            if value != self._settings[name]:
                return f"changes {name}"
        if any(str(entry).rstrip("/").endswith(LIBRARY_FOLDERS) for entry in self._path.symmetric_difference(sys.path)):
            return "changes sys.path"
        # Lightning adds a handler if the root logger has none. dictConfig() disables the loggers that exist.
        depends_on_logging = next_module.partition(".")[0] in LIGHTNING_PACKAGES or "logging.config" in sys.modules
        if depends_on_logging and _root_handlers() != self._handlers:
            return "configures logging"
        for name in sys.modules.keys() - self._names:
            if _is_stub(name):
                return f"replaces the module {name}"
        return self._find_patch()

    def _find_patch(self) -> str:
        for name, (module, before) in self._globals.items():
            if sys.modules.get(name) is not module:
                return f"replaces the module {name}"
            now = globals_of(module)
            with contextlib.suppress(Exception):  # a changed value may be an array, which has no truth value
                if now == before:
                    continue
            for attribute, value in list(now.items()):
                if attribute not in OUTPUT_HOOKS and self._is_patch(name, before.get(attribute, _MISSING), value):
                    return f"changes {name}.{attribute}"
        return ""

    def _is_patch(self, module: str, old: Any, new: Any) -> bool:
        is_submodule = issubclass(type(new), ModuleType) and new.__name__.startswith(f"{module}.")
        if new is old or is_submodule or _is_slurm_ft(new):
            return False
        if old is _MISSING:  # lazy modules add their own names
            origin = str(getattr(new, "__module__", None) or module).partition(".")[0] if callable(new) else ""
            return bool(origin) and origin not in self._packages and origin not in sys.stdlib_module_names
        return module.partition(".")[0] in self._packages or callable(old)


def _settings() -> dict[str, Any]:
    get_dtype = globals_of(sys.modules.get("torch")).get("get_default_dtype")
    finders = sys.meta_path[: sys.meta_path.index(PathFinder)]
    return {
        "the working directory": os.getcwd(),
        "sys.stdout or sys.stderr": (sys.stdout, sys.stderr),  # log handlers keep the stream that they find on import
        "sys.meta_path": [finder for finder in finders if "slurm_ft" not in type(finder).__module__],
        "torch's default dtype": get_dtype and get_dtype(),
    }


def _root_handlers() -> list[Any]:
    logging = sys.modules.get("logging")
    return list(logging.root.handlers) if logging else []


def _is_stub(name: str) -> bool:
    """Returns whether a program has put this entry into sys.modules, as it does to hide or fake a package."""
    module = sys.modules[name]
    if "." in name or name.startswith("_") or name in sys.stdlib_module_names or name == "cython_runtime":
        return False
    return globals_of(module).get("__spec__") is None


def _is_slurm_ft(value: Any) -> bool:
    """Returns whether this is one of slurm-ft's patches, which it also applies to preloaded modules."""
    code = getattr(value, "__code__", None) if callable(value) else None
    return str(getattr(code, "co_filename", "")).startswith(f"{OWN_PACKAGE}/")
