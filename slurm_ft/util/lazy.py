"""Lets a package import its public names on first use."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Collection, Mapping


def lazy_names(package: str, modules: Mapping[str, Collection[str]]) -> Callable[[str], object]:
    """Returns a `__getattr__` for `package`. `modules` has the names that each of its modules provides."""

    def find(name: str) -> object:
        for module, names in modules.items():
            if name in names:
                return getattr(importlib.import_module(f"{package}.{module}"), name)
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return find
