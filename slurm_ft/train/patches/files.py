"""Makes Python read other files than the program names, under the original names. Needs only the standard library."""

from __future__ import annotations

import builtins
import functools
import importlib.abc
import importlib.util
import io
import os
import pathlib
import sys
import tokenize
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from typing import Any

from slurm_ft.train.patches.compiler import never_compile
from slurm_ft.train.patches.wrapping import replace, wrap

Substitute = Callable[[Any], "str | None"]
"""Returns the file to use in place of a path, if any."""


class _Open:
    """Replaces `open`. Like a built-in function it never becomes a method, and is pickled by its name.

    So the cache keys of datasets, which include the functions that a transform uses, stay the same.
    """

    def __init__(self, substitute: Substitute, unobserved: Callable[[], AbstractContextManager[None]]) -> None:
        self._original = builtins.open
        self._substitute = substitute
        self._unobserved = unobserved
        functools.update_wrapper(self, self._original)

    def __reduce__(self) -> str:
        return self._original.__name__

    def __call__(self, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        is_read = isinstance(mode, str) and not set(mode) & set("wax+")
        other = self._substitute(file) if is_read else None
        if not other:
            return self._original(file, mode, *args, **kwargs)
        kwargs["opener"] = lambda _, flags: os.open(other, flags)
        with self._unobserved():
            return self._original(file, mode, *args[:5], **kwargs)


def redirect_reads(substitute: Substitute, unobserved: Callable[[], AbstractContextManager[None]]) -> None:
    """Redirects `open` and imports. The substitute is opened within `unobserved()`."""
    open_file = _Open(substitute, unobserved)
    never_compile(_Open.__call__)
    for module in (builtins, io, sys.modules["_io"]):
        replace("pinned_reads", module, "open", open_file)
    replace("pinned_reads", tokenize, "_builtin_open", open_file)  # for tracebacks and inspect
    if sys.version_info[:2] == (3, 10):
        _replace_in_pathlib("pinned_reads", "open", open_file)

    @wrap("pinned_reads", SourceFileLoader, "get_code")
    def get_code(original: Callable[..., Any], loader: SourceFileLoader, name: str) -> Any:
        if not substitute(loader.path):
            return original(loader, name)
        # The bytecode cache belongs to the file itself: neither read nor write it.
        return loader.source_to_code(loader.get_data(loader.path), loader.path)


def show_deleted(substitute: Substitute) -> None:
    """Makes imports and tests such as `os.path.exists` find the files and directories that have a substitute."""

    def call(original: Callable[..., Any], path: Any, *args: Any, **kwargs: Any) -> Any:
        is_missing = isinstance(path, (str, os.PathLike)) and not access(path, os.F_OK)
        if is_missing:
            path = substitute(path) or path
        return original(path, *args, **kwargs)

    never_compile(call)
    access = os.access
    for name in ("stat", "lstat", "access"):
        original = getattr(os, name)
        wrap("deleted_files", os, name)(call)
        _replace_in_pathlib("deleted_files", name, getattr(os, name))
        for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if original in functions:
                functions.add(getattr(os, name))
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _DeletedModules(substitute))


def _replace_in_pathlib(key: str, name: str, function: Callable[..., Any]) -> None:
    """Up to Python 3.10, pathlib has its own references to these functions."""
    accessor = getattr(pathlib, "_NormalAccessor", None)
    if hasattr(accessor, name):
        replace(key, accessor, name, staticmethod(function))


class _DeletedModules(importlib.abc.MetaPathFinder):
    def __init__(self, substitute: Substitute) -> None:
        self._substitute = substitute

    def find_spec(self, fullname: str, path: Sequence[str] | None, target: Any = None) -> ModuleSpec | None:
        name = fullname.rpartition(".")[2]
        stems = [os.path.abspath(os.path.join(entry, name)) for entry in path or sys.path if isinstance(entry, str)]
        for stem in stems:
            for file in (f"{stem}/__init__.py", f"{stem}.py"):
                if self._substitute(file):
                    return importlib.util.spec_from_file_location(fullname, file)
        portions = [stem for stem in stems if self._is_deleted_directory(stem)]
        if not portions or PathFinder.find_spec(fullname, path):
            return None
        namespace = ModuleSpec(fullname, None, is_package=True)
        namespace.submodule_search_locations = portions
        return namespace

    def _is_deleted_directory(self, path: str) -> bool:
        substitute = self._substitute(path)
        return substitute is not None and os.path.isdir(substitute)
