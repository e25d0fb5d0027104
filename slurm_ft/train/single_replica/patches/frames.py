"""Reads and writes the local variables of a running function, for loops that offer no other way to position them."""

from __future__ import annotations

import ctypes
import sys
import traceback
from collections.abc import Collection
from types import FrameType, ModuleType
from typing import Any


class LocalVariables:
    """The variables of a function that is further up the calling thread's stack."""

    def __init__(self, frame: FrameType) -> None:
        self._frame = frame
        self.names = {*frame.f_code.co_varnames, *frame.f_code.co_cellvars}

    def get(self, name: str) -> Any:
        return self._frame.f_locals[name]

    def set(self, **values: Any) -> None:
        variables = self._frame.f_locals
        for name, value in values.items():
            variables[name] = value
        if sys.version_info < (3, 13):  # f_locals is a copy there; see PEP 667
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self._frame), ctypes.c_int(0))


def find_caller(module: ModuleType, names: Collection[str]) -> LocalVariables | None:
    """Returns the variables of the innermost running function of `module` that has set all of `names`."""
    for frame, _ in traceback.walk_stack(None):
        if frame.f_globals is vars(module) and all(name in frame.f_locals for name in names):
            return LocalVariables(frame)
    return None
