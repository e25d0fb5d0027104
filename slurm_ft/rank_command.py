"""Turns the user's command into the argv of a rank.

titan ARGS            runs the torchtitan adapter, `python -m slurm_ft.train.titan ARGS`
python ... x.py       runs in the same interpreter, wrapped in train/bootstrap.py
anything else         runs unchanged: it is supervised, but not instrumented
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

BOOTSTRAP = str(Path(__file__).with_name("train") / "bootstrap.py")
ZYGOTE = str(Path(__file__).with_name("agent") / "zygote.py")

_PYTHON = re.compile(r"python(3(\.\d+)?)?t?")
_FLAGS_WITH_VALUE = frozenset("WX")
_PROGRAM_FLAGS = frozenset("cm")


def expand_titan(command: Sequence[str], python: str) -> tuple[str, ...]:
    """Returns the command with a leading `titan` replaced by `python -m slurm_ft.train.titan`."""
    if command and command[0] == "titan":
        return (python, "-m", "slurm_ft.train.titan", *command[1:])
    return tuple(command)


def is_python(program: str) -> bool:
    return _PYTHON.fullmatch(Path(program).name) is not None


def program_index(command: Sequence[str]) -> int | None:
    """Returns the index of `-c`, `-m` or the script in a Python command line.

    Returns None if there is no program, as in `python --version`, or if it is read from stdin. The argument at the
    index may be combined, as in `-um` or `-mpkg`; `split_program_flag` separates it.
    """
    index = 1
    while index < len(command):
        arg = command[index]
        if arg == "-" or arg.startswith("--"):
            return None
        if not arg.startswith("-"):
            return index
        for position, letter in enumerate(arg[1:], 1):
            if letter in _PROGRAM_FLAGS:
                return index
            if letter in _FLAGS_WITH_VALUE:
                index += position == len(arg) - 1
                break
        index += 1
    return None


def split_program_flag(command: Sequence[str]) -> tuple[str, ...]:
    """Makes Python's `-m` or `-c` a separate argument: `python -umpkg` becomes `python -u -m pkg`."""
    index = program_index(command) if command and is_python(command[0]) else None
    if index is None or not (match := re.fullmatch(r"-([^cm]*)([cm])(.*)", command[index], re.DOTALL)):
        return tuple(command)
    flags, letter, value = match.groups()
    separated = filter(None, (flags and f"-{flags}", f"-{letter}", value))
    return (*command[:index], *separated, *command[index + 1 :])


def rank_argv(command: Sequence[str], python: str, bootstrap: str = BOOTSTRAP) -> tuple[str, ...]:
    """Returns the argv of a rank. `python` is the interpreter to use for `titan`."""
    command = split_program_flag(expand_titan(command, python))
    index = program_index(command) if is_python(command[0]) else None
    if index is None:
        return tuple(command)
    return (*command[:index], bootstrap, *command[index:])
