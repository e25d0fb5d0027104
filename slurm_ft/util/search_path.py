"""Lets a launched program and a mesh's workers import the same modules as the program that has started them."""

from __future__ import annotations

import itertools
import os
import sys
from typing import Any


def describe() -> tuple[list[str], list[str]]:
    """Returns the arguments of `adopt` for this program's sys.path.

    The first list has what precedes the standard library: the script's directory, and what the script has inserted.
    It omits PYTHONPATH, for which a container or a staged environment has its own value.
    """
    entries = [os.path.abspath(entry) for entry in sys.path]
    python_lib = os.path.dirname(os.path.dirname(os.__file__))  # has python311.zip and python3.11/
    leading = list(itertools.takewhile(lambda entry: os.path.dirname(entry) != python_lib, entries))
    inherited = {os.path.abspath(entry) for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry}
    only_inherited = {entry for entry in inherited if leading.count(entry) == 1}
    first = [entry for entry in leading if entry not in only_inherited]
    if "" in sys.path and os.getcwd() not in first:  # IPython has it between the standard library and the packages
        first.append(os.getcwd())
    return first, [entry for entry in entries if entry not in first]


def adopt(first: list[str], last: list[str]) -> None:
    """Adds another program's directories to sys.path.

    `first` takes precedence, so that no installed package replaces a module beside the script. The working directory,
    which `python -m` and `-c` have put in front, moves to the end, where it cannot replace any of the script's modules.
    """
    own = list(sys.path)
    has_implicit_entry = not getattr(sys.flags, "safe_path", False)
    starts_with_working_directory = own[0] == "" or own[0] == os.getcwd()
    working_directory = [own.pop(0)] if has_implicit_entry and starts_with_working_directory else []
    sys.path[:] = dict.fromkeys([*first, *own, *last, *working_directory])


class AdoptedWhenUnpickled:
    """Passes this program's sys.path to the process that unpickles it."""

    def __reduce__(self) -> tuple[Any, ...]:
        return adopt, describe()
