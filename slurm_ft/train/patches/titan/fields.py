"""Helpers for torchtitan's config dataclasses that work in all versions."""

from __future__ import annotations

import dataclasses
from functools import reduce
from typing import Any


def component_class(config: Any) -> Any:
    """Returns the class that `config.build()` instantiates."""
    return config._owner


def convert(kind: Any, config: Any, **changes: Any) -> Any:
    """Returns a config of class `kind` with the fields that it shares with `config`."""
    known = {item.name for item in dataclasses.fields(kind) if item.init}
    values = {item.name: getattr(config, item.name) for item in dataclasses.fields(config) if item.name in known}
    return kind(**{**values, **changes})


def read(config: Any, path: str) -> Any:
    """Returns the value of a dotted field."""
    return reduce(getattr, path.split("."), config)


def write(config: Any, path: str, value: Any) -> None:
    """Sets a dotted field."""
    *sections, name = path.split(".")
    setattr(reduce(getattr, sections, config), name, value)
