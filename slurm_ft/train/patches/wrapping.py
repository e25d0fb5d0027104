"""Replaces functions of other packages. A missing target raises, so that a renamed one does not go unnoticed.

`key` names a patch in registry.py. That entry must list the function, so that docs/patches.md does.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from slurm_ft.train.patches.registry import PATCHES


def require(owner: Any, *names: str) -> None:
    """Raises AttributeError if `owner` lacks one of these attributes."""
    for name in names:
        getattr(owner, name)


def parameters_of(function: Callable[..., Any], follow_wrapped: bool = True) -> Mapping[str, inspect.Parameter]:
    """Returns a function's parameters without evaluating their annotations, which may name what was never imported."""
    options: dict[str, Any] = {"follow_wrapped": follow_wrapped}
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        options["annotation_format"] = Format.FORWARDREF
    return inspect.signature(function, **options).parameters


def mismatch(owner: Any, name: str, *parameters: str, more: bool = False) -> str:
    """Returns how the function `name` of a class or module differs from one with these first parameters, or "".

    Further parameters need defaults, unless `more` is set. A function that takes `*args` may pass on anything.
    """
    label = f"{owner.__name__}.{name}"
    function = getattr(owner, name, None)
    if not callable(function):
        return f"{label} does not exist"
    found = list(parameters_of(function).values())
    named = [each for each in found if each.name != "self" and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
    first = tuple(each.name for each in named[: len(parameters)])
    takes_any = any(each.kind is each.VAR_POSITIONAL for each in found)
    starts_right = first == (parameters[: len(first)] if takes_any else parameters)
    needs_more = any(each.default is each.empty for each in named[len(parameters) :])
    if starts_right and (more or not needs_more):
        return ""
    return f"{label} has other parameters ({', '.join(each.name for each in named)})"


def assign(owner: Any, name: str, value: Any) -> None:
    """Sets an existing attribute that holds data."""
    require(owner, name)
    setattr(owner, name, value)


def replace(key: str, owner: Any, name: str, value: Any) -> None:
    """Replaces a function. `owner` may also be a dict of functions."""
    if name not in PATCHES[key].names:
        raise LookupError(f"the patch {key} does not list {name}")
    if isinstance(owner, dict):
        owner[name] = value
    else:
        assign(owner, name, value)


def wrap(key: str, owner: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Returns a decorator that routes calls of `owner.name` through `wrapper(original, *args, **kwargs)`.

    `owner` may also be a dict of functions. Applying the same wrapper again has no effect.
    """

    def decorator(wrapper: Callable[..., Any]) -> None:
        original = owner[name] if isinstance(owner, dict) else getattr(owner, name)
        applied = getattr(original, "__dict__", {}).get("slurm_ft_wrappers", ())
        if wrapper.__qualname__ in applied:
            return

        @functools.wraps(original)
        def patched(*args: Any, **kwargs: Any) -> Any:
            return wrapper(original, *args, **kwargs)

        if inspect.ismodule(owner):  # pickle finds a function by this name, and the defining module has the original
            patched.__module__ = owner.__name__
        vars(patched)["slurm_ft_wrappers"] = (*applied, wrapper.__qualname__)
        replace(key, owner, name, patched)

    return decorator


@contextlib.contextmanager
def wrapped(key: str, owner: Any, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Like `wrap`, but only within the context."""
    previous = vars(owner).get(name)
    wrap(key, owner, name)(wrapper)
    try:
        yield
    finally:
        if previous is None:
            delattr(owner, name)
        else:
            setattr(owner, name, previous)


@contextlib.contextmanager
def collecting_errors(key: str, owner: Any, name: str) -> Iterator[list[Exception]]:
    """Within the context, `owner.name` adds its exceptions to the yielded list instead of raising them."""
    errors: list[Exception] = []

    def collect(original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        try:
            original(*args, **kwargs)
        except Exception as error:
            errors.append(error)

    with wrapped(key, owner, name, collect):
        yield errors


def call_before(key: str, owner: Any, name: str, callback: Callable[[], None]) -> None:
    """Calls `callback()` before every call of `owner.name`."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def patched(*args: Any, **kwargs: Any) -> Any:
        callback()
        return original(*args, **kwargs)

    replace(key, owner, name, patched)
