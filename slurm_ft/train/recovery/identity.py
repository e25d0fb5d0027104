"""Tells the trainings of a run apart, and recognizes them after a restart. Needs only the standard library.

A command may train several times, in loops or stages. A restart runs it from the top, and the command may skip what it
has finished. So neither a training's number nor its line identifies it. Any other feature may be new in each attempt,
as a random directory name is. In doubt a training counts as new: that costs work, but never gives the wrong model.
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
from typing import Any, NamedTuple

from slurm_ft.train.runtime.volatile import mask

PACKAGE = str(Path(__file__).parents[2]) + os.sep
LAUNCHER_VARIABLE = re.compile(r"(SLURM|TORCHELASTIC|MASTER|LOCAL|GROUP|NCCL|CUDA|ROCR|HIP)_.*|RANK|HOSTNAME|TMPDIR")
MAX_ITEMS = 64
MAX_DEPTH = 4


class Identity(NamedTuple):
    """Digests of what a training is, without dates and random IDs (runtime/volatile.py)."""

    name: str
    """Its output directory, or its name in `keep`."""
    place: str
    """The call stack."""
    iteration: str
    """The variables of the `for` loops on that stack."""
    inputs: str
    """The arguments, the working directory, and the environment variables that the script names."""
    settings: str
    """The seed and the hyperparameters."""
    length: str
    """The number of steps or epochs, which a resubmission may extend."""


class Known(NamedTuple):
    """A training of an earlier attempt."""

    identity: Identity
    is_over: bool
    """Whether it has finished, or the command has gone on to the next one."""
    is_this_submission: bool


def observe(name: str, settings: Any, length: Any = None) -> Identity:
    """Returns the identity of the training that the caller is about to start."""
    frames = _callers()
    own_code = [frame.f_code for frame in frames if not _is_library(frame.f_code.co_filename)]
    named = {text for code in own_code for text in _strings(code) if not LAUNCHER_VARIABLE.fullmatch(text)}
    # Copied, because the agent's hooks take a lookup in os.environ for the program's.
    variables = {key: value for key, value in os.environ.items() if key in named}
    return Identity(
        name=digest(name),
        place=digest([_place(frames)], limit=None),
        iteration=digest([values for frame in frames if (values := _loop_values(frame))]),
        inputs=digest([sys.argv, os.getcwd(), variables], limit=None),
        settings=digest(settings, limit=None),
        length=digest(length),
    )


def released_key(name: str) -> str:
    """Returns the key under which releases without a journal have recorded the caller's training."""
    return hashlib.sha256(repr((name, _place(_callers()))).encode()).hexdigest()[:12]


def recognize(new: Identity, waiting: Sequence[Known], is_only: bool) -> int | None:
    """Returns the index of the known training that `new` is, if any.

    `waiting` are those that this attempt has yet to start, in their order. `is_only` says that the run has no other.
    """
    for index, known in enumerate(waiting):
        if known.identity == new:
            return index
    # Several may resemble it. An earlier one wins a tie, because most commands start their trainings in order.
    closest = max(range(len(waiting)), key=lambda index: _similarity(waiting[index].identity, new), default=None)
    if closest is None:
        return None
    known = waiting[closest]
    is_same = _extends(known, new) if known.is_over else _continues(known, new, is_only)
    return closest if is_same else None


def resembles(new: Identity, old: Identity) -> bool:
    """Returns whether the user may have meant the same training."""
    return new.iteration == old.iteration and (
        new.name == old.name or (new.place, new.inputs) == (old.place, old.inputs)
    )


def _similarity(old: Identity, new: Identity) -> int:
    return sum(a == b for a, b in zip(old, new))  # noqa: B905


def _extends(known: Known, new: Identity) -> bool:
    """A finished training is hard to tell from the next one of a sweep, so only the user may change it."""
    old = known.identity
    if known.is_this_submission or (old.name, old.iteration) != (new.name, new.iteration):
        return False
    return old.length != new.length or (old.inputs, old.settings) == (new.inputs, new.settings)


def _continues(known: Known, new: Identity, is_only: bool) -> bool:
    """A restart must come back to the interrupted training, unless the command skips what it has begun."""
    old = known.identity
    same_name = old.name == new.name
    if is_only and not known.is_this_submission:  # the user may have edited anything
        return same_name or old.settings == new.settings or old.inputs == new.inputs
    if old.iteration != new.iteration:  # as with enumerate() over the remaining work
        return same_name and old.settings == new.settings and not is_only
    if old.inputs != new.inputs:  # as when a wrapper adds a flag to resume
        return same_name and (old.settings == new.settings or not known.is_this_submission)
    return same_name or old.place == new.place or is_only


def digest(value: Any, limit: int | None = MAX_ITEMS) -> str:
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
