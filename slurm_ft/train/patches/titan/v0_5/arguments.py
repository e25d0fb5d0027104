"""Reads options from a command line, and converts their values to the types of a config's fields."""

from __future__ import annotations

import contextlib
import types
import typing
from collections import deque
from collections.abc import Iterable
from typing import Any


class Arguments:
    """The part of a command line that has not been read yet. Its methods raise ValueError for a mistake."""

    def __init__(self, arguments: Iterable[str]) -> None:
        self._remaining = deque(arguments)

    def __bool__(self) -> bool:
        return bool(self._remaining)

    def take_option(self) -> str:
        """Reads the next `--option`. In `--option=value`, the value becomes the next argument."""
        option, equals, value = self._remaining.popleft().partition("=")
        if not option.startswith("--"):
            raise ValueError(f"unexpected argument {option!r}")
        if equals:
            self._remaining.appendleft(value)
        return option

    def take_value(self, option: str, kind: Any) -> Any:
        """Reads the value of `option`, whose type annotation is `kind`. In a union, the first type that fits counts."""
        if not self._remaining or self._remaining[0].startswith("--"):
            raise ValueError(f"{option} needs a value")
        text = self._remaining.popleft()
        is_union = typing.get_origin(kind) in (typing.Union, types.UnionType)
        choices = typing.get_args(kind) if is_union else (kind,)
        if text == "None" and types.NoneType in choices:
            return None
        for choice in choices:
            with contextlib.suppress(ValueError):
                return _convert(text, choice)
        name = kind.__name__ if isinstance(kind, type) else kind
        raise ValueError(f"{option}: {text!r} is not a valid {name}")


def _convert(text: str, kind: Any) -> Any:
    """Converts a text to a type that is no union. Raises ValueError if it does not fit, or the type is unsupported."""
    if kind in (int, float, str):
        return kind(text)
    if kind == list[str]:
        return text.split(",") if text else []
    if kind is bool:
        return _choose(text, (True, False))
    if typing.get_origin(kind) is typing.Literal:
        return _choose(text, typing.get_args(kind))
    raise ValueError(kind)


def _choose(text: str, allowed: Iterable[Any]) -> Any:
    by_text = {str(value): value for value in allowed}
    if text not in by_text:
        raise ValueError(text)
    return by_text[text]
