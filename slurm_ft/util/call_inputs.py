"""The arguments of the call that a mesh's worker is running. They tell its trainings apart, as a script's command does.

A pickle would not do, because it differs from one run of a program to the next.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import enum
import functools
import itertools
import numbers
import types
from collections.abc import Iterator
from pathlib import PurePath

MAX_WORDS = 2000
MAX_DEPTH = 8
MAX_LENGTH = 1000
"""These bound the time, because an argument may be a dataset, or contain itself."""

_running: list[object] = []


@contextlib.contextmanager
def running(*inputs: object) -> Iterator[None]:
    """Wraps a call in the main thread."""
    _running[:] = inputs
    try:
        yield
    finally:
        _running.clear()


def current() -> list[str]:
    """Returns words that describe the running call, or none outside of a mesh."""
    return describe(_running) if _running else []


def describe(value: object) -> list[str]:
    return list(itertools.islice(_words(value, MAX_DEPTH), MAX_WORDS))


def _words(value: object, depth: int) -> Iterator[str]:
    if isinstance(value, str | numbers.Number | PurePath | enum.Enum):
        yield str(value)[:MAX_LENGTH]
        return
    yield (value if isinstance(value, type | types.FunctionType) else type(value)).__qualname__
    for part in _parts(value) if depth else ():
        yield from _words(part, depth - 1)


def _parts(value: object) -> Iterator[object]:
    if isinstance(value, list | tuple):
        yield from value
    elif isinstance(value, dict):
        yield from itertools.chain.from_iterable(value.items())
    elif isinstance(value, argparse.Namespace | types.SimpleNamespace):
        yield vars(value)
    elif dataclasses.is_dataclass(type(value)):
        yield from (getattr(value, field.name, None) for field in dataclasses.fields(value))  # type: ignore[arg-type]
    elif isinstance(value, functools.partial):
        yield from (value.func, value.args, value.keywords)
    elif isinstance(value, types.FunctionType):
        yield value.__defaults__
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # the variable has no value yet
                yield cell.cell_contents
