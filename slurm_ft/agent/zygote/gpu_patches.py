"""Redirects the functions of `torch.cuda` that ask about the GPUs, until the patches are undone.

Imports keep references to torch's functions, so a replaced function would live on in the ranks. Therefore the function
stays, and only its code is replaced by that of a stub. That code runs in torch's globals and cannot use the names of
this module. It gets the function to call as the default of its argument `answer`.

Like preloader.py, this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import Any

COUNTERS = ("_device_count_amdsmi", "_device_count_nvml")
"""With these, `torch.cuda.device_count` avoids the driver. They return -1 if their library is missing or fails."""


@dataclass(frozen=True)
class Answers:
    """The functions that answer in place of torch's."""

    properties: Callable[[Any], Any]
    """Takes the device."""
    current_device: Callable[[str], int]
    """Takes the name of the module that asks."""
    count: Callable[[Callable[[], int]], int]
    """Takes the one of the COUNTERS that it replaces."""


class GpuPatches:
    """The patches that are currently applied to `torch.cuda`."""

    def __init__(self) -> None:
        self._undo = contextlib.ExitStack()

    def apply(self, cuda: ModuleType, answers: Answers) -> None:
        """Redirects the queries of the module `cuda` to `answers`."""
        self._replace_code(cuda, "get_device_properties", _get_device_properties, answer=answers.properties)
        self._replace_code(cuda, "current_device", _current_device, answer=answers.current_device)
        self._replace_code(cuda, "_nvml_based_avail", _nvml_based_avail)
        for name in COUNTERS:  # torch looks these up in its module, and nobody else uses them
            if hasattr(cuda, name):
                self._set(cuda, name, functools.partial(answers.count, getattr(cuda, name)))

    def undo(self) -> None:
        """Restores everything that `apply` has changed."""
        self._undo.close()

    def _replace_code(self, cuda: ModuleType, name: str, stub: Callable[..., Any], **defaults: object) -> None:
        """Makes a function run the code of `stub`, with these `defaults` for its keyword-only arguments."""
        with contextlib.suppress(AttributeError, ValueError):  # it is no longer a plain function
            function = getattr(cuda, name)
            self._set(function, "__code__", stub.__code__)
            self._set(function, "__kwdefaults__", defaults)

    def _set(self, owner: object, name: str, value: object) -> None:
        original = getattr(owner, name)
        setattr(owner, name, value)
        self._undo.callback(setattr, owner, name, original)


# The stubs


def _get_device_properties(device: Any = None, *, answer: Callable[[Any], Any]) -> Any:
    return answer(device)


def _current_device(*, answer: Callable[[str], int]) -> int:
    import sys

    caller = sys._getframe(1).f_globals.get("__name__", "")
    return answer(caller)


def _nvml_based_avail() -> bool:
    """Makes `torch.cuda.is_available` use the COUNTERS.

    Setting the variable would also change the answer in the ranks. They could not tell whether to remove it, because
    imports such as Lightning set it too.
    """
    import os

    return os.getenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1") == "1"
