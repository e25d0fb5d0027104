"""Notices what a program does between two imports that the second one could depend on."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Collection
from importlib.machinery import PathFinder
from types import ModuleType
from typing import Any

from slurm_ft.train.preload.packages import IMPORT_FIRST, LIGHTNING_PACKAGES, globals_of, is_module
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
        """Records the interpreter's settings and the globals of all watched modules."""
        self._settings = _settings()
        self._path = set(sys.path)
        self._names: set[str] = set()
        self._globals.clear()
        self.remember_new_modules()

    def remember_new_modules(self) -> None:
        """Records only the modules that are new, which is much faster than `remember`.

        What the imports have changed in other modules then counts as the program's doing.
        """
        new = sys.modules.keys() - self._names
        self._names |= new
        for name in sorted(new):
            module: Any = sys.modules.get(name)
            if self._is_watched(_package_of(name)) and is_module(module):
                self._globals[name] = module, globals_of(module).copy()

    def _is_watched(self, package: str) -> bool:
        return package in self._packages or package in sys.stdlib_module_names

    def find_change(self, next_module: str) -> str | None:
        """Returns what the program has done since `remember` that importing `next_module` must follow, or None."""
        if first := IMPORT_FIRST & sys.modules.keys():
            return f"imports {min(first)}"
        for name, value in _settings().items():
            if value != self._settings[name]:
                return f"changes {name}"
        changed_entries = self._path.symmetric_difference(sys.path)
        if any(_is_library_folder(entry) for entry in changed_entries):
            return "changes sys.path"
        # Lightning adds a handler if the root logger has none. dictConfig() disables the loggers that exist.
        depends_on_logging = _package_of(next_module) in LIGHTNING_PACKAGES or "logging.config" in sys.modules
        if depends_on_logging and _root_handlers() != self._handlers:
            return "configures logging"
        for name in sys.modules.keys() - self._names:
            if _is_stub(name):
                return f"replaces the module {name}"
        return self._find_patch()

    def _find_patch(self) -> str | None:
        """Describes the first monkey patch of a watched module, if there is one."""
        for name, (module, before) in self._globals.items():
            if sys.modules.get(name) is not module:
                return f"replaces the module {name}"
            now = globals_of(module)
            with contextlib.suppress(Exception):  # a changed value may be an array, which has no truth value
                if now == before:
                    continue
            for attribute, value in list(now.items()):
                if attribute in OUTPUT_HOOKS:
                    continue
                if self._is_patch(name, before.get(attribute, _MISSING), value):
                    return f"changes {name}.{attribute}"
        return None

    def _is_patch(self, module: str, old: Any, new: Any) -> bool:
        """Returns whether it counts as a monkey patch that a global of `module` has changed from `old` to `new`."""
        is_submodule = is_module(new) and new.__name__.startswith(f"{module}.")
        if new is old or is_submodule or _is_slurm_ft(new):
            return False
        if old is _MISSING:  # lazy modules add their own names
            return self._is_foreign_callable(new)
        return _package_of(module) in self._packages or callable(old)

    def _is_foreign_callable(self, value: Any) -> bool:
        """Returns whether `value` is a function or class that is defined outside the watched packages."""
        if not callable(value):
            return False
        defined_in = getattr(value, "__module__", None)
        if not defined_in:
            return False
        package = _package_of(str(defined_in))
        return bool(package) and not self._is_watched(package)


def _package_of(module: str) -> str:
    return module.partition(".")[0]


def _is_library_folder(path_entry: object) -> bool:
    return str(path_entry).rstrip("/").endswith(LIBRARY_FOLDERS)


def _settings() -> dict[str, Any]:
    """Returns the interpreter's settings on which an import may depend, by their names in messages."""
    get_dtype = globals_of(sys.modules.get("torch")).get("get_default_dtype")
    finders = sys.meta_path[: sys.meta_path.index(PathFinder)]
    return {
        "the working directory": os.getcwd(),
        "sys.stdout or sys.stderr": (sys.stdout, sys.stderr),  # log handlers keep the stream that they find on import
        "sys.meta_path": [finder for finder in finders if "slurm_ft" not in type(finder).__module__],
        "torch's default dtype": get_dtype() if get_dtype else None,
    }


def _root_handlers() -> list[Any]:
    logging = sys.modules.get("logging")
    return list(logging.root.handlers) if logging else []


def _is_stub(name: str) -> bool:
    """Returns whether a program has put this entry into sys.modules, as it does to hide or fake a package."""
    module = sys.modules[name]
    is_public_package = "." not in name and not name.startswith("_")
    comes_with_runtime = name in sys.stdlib_module_names or name == "cython_runtime"
    if not is_public_package or comes_with_runtime:
        return False
    return globals_of(module).get("__spec__") is None


def _is_slurm_ft(value: Any) -> bool:
    """Returns whether this is one of slurm-ft's patches, which it also applies to preloaded modules."""
    if not callable(value):
        return False
    code = getattr(value, "__code__", None)
    return str(getattr(code, "co_filename", "")).startswith(f"{OWN_PACKAGE}/")
