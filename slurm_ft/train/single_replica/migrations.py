"""Reads the journal entries of earlier releases. Needs only the standard library.

Those knew a training by its call stack, and later also by the variables of the loops on that stack. An entry is matched
in the same way once, and is then rewritten in today's format.

A default for a missing key stays where that key is read.
"""

from __future__ import annotations

import dis
import hashlib
import itertools
import os
import re
import sys
import traceback
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from slurm_ft.train.world.volatile import mask

PACKAGE = str(Path(__file__).parents[2]) + os.sep
LAUNCHER_VARIABLE = re.compile(r"(SLURM|TORCHELASTIC|MASTER|LOCAL|GROUP|NCCL|CUDA|ROCR|HIP)_.*|RANK|HOSTNAME|TMPDIR")
MAX_ITEMS = 64
MAX_DEPTH = 4


def upgrade_entry(notes: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields of `JournalEntry`. Those that have kept their name and meaning are among the notes."""
    old = notes.get("identity", {})
    has_started = "started_in" in notes
    return {
        **notes,
        "identity": {"name": old.get("name", ""), "settings": notes.get("conditions", {})},
        "released_key": _key(old) if old else notes.get("key", "unknown"),
        "submission": notes.get("conditions_of", ""),
        "trained_in": notes.get("started_in", ""),
        "has_started": has_started or notes.get("started", False),
        "abandoned": notes.get("abandoned") or notes.get("ambiguous", False),
    }


def released_keys(name: str) -> tuple[str, str]:
    """Returns each `released_key` that the training which the caller starts could have."""
    frames = _callers()
    own_code = [frame.f_code for frame in frames if not _is_library(frame.f_code.co_filename)]
    named = {text for code in own_code for text in _strings(code) if not LAUNCHER_VARIABLE.fullmatch(text)}
    variables = {key: value for key, value in os.environ.items() if key in named}
    identity = {
        "name": _digest(name),
        "place": _digest([_place(frames)], limit=None),
        "iteration": _digest([values for frame in frames if (values := _loop_values(frame))]),
        "inputs": _digest([sys.argv, os.getcwd(), variables], limit=None),
    }
    return _key(identity), hashlib.sha256(repr((name, _place(frames))).encode()).hexdigest()[:12]


def _key(identity: Mapping[str, str]) -> str:
    return ".".join(identity[part] for part in ("name", "place", "iteration", "inputs"))


def _digest(value: Any, limit: int | None = MAX_ITEMS) -> str:
    return hashlib.sha256(repr(_plain(value, limit, MAX_DEPTH)).encode()).hexdigest()[:12]


def _plain(value: Any, limit: int | None, depth: int) -> Any:
    """Returns a form of `value` that is equal in every process. Of other objects, only the class counts."""
    if isinstance(value, (str, os.PathLike)):
        return mask(str(value))
    if value is None or isinstance(value, (bool, int, float)):
        return value
    if depth and isinstance(value, dict):
        items = itertools.islice(value.items(), limit)
        return sorted((str(key), repr(_plain(item, limit, depth - 1))) for key, item in items)
    if depth and isinstance(value, (list, tuple, range)):
        return [_plain(item, limit, depth - 1) for item in value[:limit]]
    if type(value).__module__ == "numpy" and hasattr(value, "flat"):  # such as the indexes of a fold
        return _plain(value.flat[:MAX_ITEMS].tolist(), limit, depth)
    named = value if isinstance(value, type) or hasattr(type(value), "__get__") else type(value)
    return getattr(named, "__qualname__", "")


def _callers() -> list[FrameType]:
    return [frame for frame, _ in traceback.walk_stack(None) if not frame.f_code.co_filename.startswith(PACKAGE)]


def _place(frames: Sequence[FrameType]) -> list[tuple[str, int]]:
    return [(os.path.basename(frame.f_code.co_filename), frame.f_lineno) for frame in frames]


def _is_library(file: str) -> bool:
    return file.startswith(("<", os.path.dirname(os.__file__))) or "-packages" in file


def _strings(code: CodeType) -> Iterator[str]:
    for constant in code.co_consts:
        if isinstance(constant, str):
            yield constant
        elif isinstance(constant, CodeType):
            yield from _strings(constant)


def _loop_values(frame: FrameType) -> list[Any]:
    """Returns the values of the variables of the `for` loops that the frame is in."""
    instructions = list(dis.get_instructions(frame.f_code))
    names: list[str] = []
    for index, instruction in enumerate(instructions):
        if instruction.opname == "FOR_ITER" and instruction.offset < frame.f_lasti < instruction.argval:
            names += _assigned_names(instructions[index + 1 :])
    if not names:
        return []
    variables: Mapping[str, Any] = frame.f_locals
    return [variables.get(name, frame.f_globals.get(name)) for name in names]


def _assigned_names(instructions: Sequence[dis.Instruction]) -> Iterator[str]:
    """Yields the names that the first statement of these instructions assigns to."""
    for instruction in instructions:
        if instruction.opname == "STORE_FAST_LOAD_FAST":  # since Python 3.13
            yield instruction.argval[0]
            return
        if instruction.opname == "STORE_FAST_STORE_FAST":
            yield from instruction.argval
        elif instruction.opname.startswith("STORE_"):
            yield instruction.argval
        elif not instruction.opname.startswith(("UNPACK_", "EXTENDED_ARG")):
            return
