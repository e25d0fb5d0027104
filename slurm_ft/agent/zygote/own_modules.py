"""Finds a program's own modules for the import scan (import_scan.py), and tells them from installed packages."""

from __future__ import annotations

import contextlib
import importlib.util
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

from slurm_ft.train.preload.packages import PACKAGES


class OwnModules:
    """Searches the program's sys.path, without importing anything.

    Args:
        path: The start of that sys.path. Its first entry, `home`, is the program's directory.
        same_python: Whether the program runs in this process's environment, where editable installs can be found too.
    """

    def __init__(self, path: Sequence[str], same_python: bool) -> None:
        self.home = path[0]
        self.main_package = ""
        """The package that `python -m` runs. It counts as the program's own even if it is installed."""
        self._path = list(path)
        self._same_python = same_python
        self._specs: dict[str, ModuleSpec | None] = {}

    def add_directory(self, directory: str, first: bool) -> None:
        """Adds an entry to the start or the end of the path."""
        if first:
            self._path.insert(0, directory)
        else:
            self._path.append(directory)
        self._specs.clear()

    def find(self, name: str) -> ModuleSpec | None:
        """Returns a top-level module or package, if it is the program's own."""
        if name not in self._specs:
            self._specs[name] = self._search(name)
        return self._specs[name]

    def _search(self, name: str) -> ModuleSpec | None:
        if name == "slurm_ft" or name in sys.stdlib_module_names:
            return None
        if name == self.main_package:
            return self._find_anywhere(name)
        if name in PACKAGES:  # many projects have a datasets.py
            return _find_with_source(name, self.home)
        spec = self._find_anywhere(name)
        if spec is None or self._is_installed(spec):
            return None
        return spec

    def _find_anywhere(self, name: str) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, self._path)
        if spec is None and self._same_python:
            with contextlib.suppress(ImportError, ValueError):
                spec = importlib.util.find_spec(name)
        return spec

    def _is_installed(self, spec: ModuleSpec) -> bool:
        folders = list(spec.submodule_search_locations or ())
        location = folders[0] if folders else spec.origin
        directory = Path(location or "").parent
        return str(directory) != self.home and _has_installed_packages(directory)


def source_files(top: ModuleSpec, name: str) -> Iterator[tuple[str, str]]:
    """Yields the files that `import name` runs, each with its `__package__`. `top` is the first part of `name`."""
    qualified, *parts = name.split(".")
    spec: ModuleSpec | None = top
    while spec is not None:
        folders = list(spec.submodule_search_locations or ())
        if spec.origin and spec.origin.endswith(".py"):
            package = qualified if folders else qualified.rpartition(".")[0]
            yield spec.origin, package
        if not parts:
            return
        part = parts.pop(0)
        qualified += f".{part}"
        spec = PathFinder.find_spec(part, folders)


def may_shadow_packages(directory: str) -> bool:
    """Returns whether adding a directory to sys.path may change which packages a framework finds."""
    if _has_installed_packages(Path(directory)):
        return True
    return any(_find_with_source(package, directory) for package in PACKAGES)


def _find_with_source(name: str, directory: str) -> ModuleSpec | None:
    """Finds a module or a regular package. A plain folder of that name would not shadow an installed package."""
    spec = PathFinder.find_spec(name, [directory])
    if spec is None or not spec.origin:
        return None
    return spec


def _has_installed_packages(directory: Path) -> bool:
    return directory.name in ("site-packages", "dist-packages") or any(directory.glob("*.dist-info"))
