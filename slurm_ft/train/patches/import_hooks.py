"""Runs a callback when a module is imported, so that patching a package does not require importing it."""

from __future__ import annotations

import functools
import importlib.abc
import importlib.machinery
import importlib.util
import sys
import zipimport
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from types import ModuleType
from typing import Any


class _AfterImport(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Calls `callback(module)` after one module is executed. A find_spec() without an import does not trigger it."""

    def __init__(self, name: str, callback: Callable[[ModuleType], None]) -> None:
        self._module_name = name
        self.callback = callback
        self._searching = False

    def find_spec(self, fullname: str, path: Any, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        if fullname != self._module_name or self._searching:
            return None
        self._searching = True  # skip this finder in the nested search
        try:
            spec = importlib.util.find_spec(fullname)
        finally:
            self._searching = False
        if spec is not None and spec.loader is not None:
            self._loader = spec.loader
            spec.loader = self
        return spec

    def __getattr__(self, name: str) -> Any:
        """Forwards to the real loader, because pkgutil and runpy use that of a spec without importing the module."""
        return getattr(vars(self).get("_loader"), name)

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        if self in sys.meta_path:  # the program may execute the same spec twice
            sys.meta_path.remove(self)
        module.__loader__ = self._loader  # importlib.resources needs the real loader
        if module.__spec__ is not None:
            module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self.callback(module)


def after_import(name: str, callback: Callable[[ModuleType], None]) -> None:
    """Calls `callback(module)` once the module `name` is imported, or now if it already is."""
    imported = sys.modules.get(name)
    if imported is not None:  # preloaded by the zygote, for example
        callback(imported)
    else:
        sys.meta_path.insert(0, _AfterImport(name, callback))


def cancel(callback: Callable[[ModuleType], None]) -> None:
    """Removes the hooks that have not called `callback` yet."""
    for finder in list(sys.meta_path):
        if isinstance(finder, _AfterImport) and finder.callback is callback:
            sys.meta_path.remove(finder)


class AroundImports(importlib.abc.MetaPathFinder):
    """Executes each module of `packages` within `context(name)`, unless another of them is importing it."""

    def __init__(self, packages: Collection[str], context: Callable[[str], AbstractContextManager[None]]) -> None:
        self._packages = packages
        self._context = context
        self._is_active = False

    def install(self) -> None:
        sys.meta_path.insert(0, self)

    def remove(self) -> None:
        sys.meta_path[:] = [finder for finder in sys.meta_path if finder is not self]

    def find_spec(self, fullname: str, path: Any, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        if self._is_active or fullname.partition(".")[0] not in self._packages:
            return None
        self._is_active = True  # skip this finder in the nested search
        try:
            spec = importlib.util.find_spec(fullname)
        finally:
            self._is_active = False
        if spec is not None and spec.has_location and not isinstance(spec.loader, zipimport.zipimporter):
            # The loader serves only this module. It keeps its class and its other methods, which runpy needs.
            loader: Any = spec.loader
            loader.exec_module = functools.partial(self.execute, loader, loader.exec_module, fullname)
        return spec

    def execute(self, loader: Any, original: Callable[[ModuleType], None], name: str, module: ModuleType) -> None:
        vars(loader).pop("exec_module", None)
        if self._is_active or self not in sys.meta_path:
            original(module)
            return
        self._is_active = True
        try:
            with self._context(name):
                original(module)
        finally:
            self._is_active = False
