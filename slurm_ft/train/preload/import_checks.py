"""Checks whether a zygote could make one of the program's imports in its place, with the same result."""

from __future__ import annotations

import inspect
import os
import random
import sys
from collections.abc import Collection
from dataclasses import dataclass
from types import FrameType
from typing import Any

from slurm_ft.node.rank_command import BOOTSTRAP
from slurm_ft.train.patches import generators
from slurm_ft.train.preload.packages import DRAWS_ONCE, is_own
from slurm_ft.train.preload.surroundings import Surroundings

CHECKS_PER_CALL = 8
"""A check of all modules takes about 50 ms, and one call of the program can import hundreds, such as a list of
transformers' models. The program does not run between them, so only the first ones are checked."""


class Obstacle(Exception):
    """The program has done something that a zygote cannot repeat."""


@dataclass
class ImportStart:
    """The state of the process just before the import of `module`.

    Attributes:
        modules: The names of the modules that were loaded.
        path: The entries of sys.path.
        random_states: The states of the global random number generators, by library.
        is_fully_checked: Whether it is among the first CHECKS_PER_CALL imports of the program's call.
    """

    module: str
    modules: set[str]
    path: set[str]
    random_states: dict[str, Any]
    is_fully_checked: bool


class ImportChecks:
    """Checks each import of `packages`. Call `begin`, `check_before`, `check_after` and `accept`, in this order."""

    def __init__(self, packages: Collection[str]) -> None:
        self._packages = packages
        self._library_path = [entry for entry in sys.path if entry != os.path.dirname(BOOTSTRAP)]
        self._unused_random = random.getstate()
        self._surroundings = Surroundings(packages)
        self._call: FrameType | None = None  # the call into a package that has caused the last import
        self._imports_in_call = 0

    def begin(self, module: str) -> ImportStart:
        """Counts an import, and records the state in which it starts."""
        modules = sys.modules.keys() - {module}
        path = set(sys.path)
        random_states = {"random": random.getstate()}
        self._count_import()
        return ImportStart(module, modules, path, random_states, self._imports_in_call <= CHECKS_PER_CALL)

    def _count_import(self) -> None:
        call = _find_call(self._packages)
        is_same_call = call is not None and call is self._call
        self._call = call
        self._imports_in_call = self._imports_in_call + 1 if is_same_call else 1

    def check_before(self, start: ImportStart) -> None:
        """Raises Obstacle if the program has changed something on which the import may depend.

        Otherwise adds the states of the libraries' generators to `start`. Unlike `begin`, this may fail.
        """
        if start.is_fully_checked:
            change = self._surroundings.find_change(start.module)
            if change is not None:
                raise Obstacle(change)
        if start.module not in ("torch", "numpy.random"):  # their generators do not exist yet
            start.random_states = generators.states()

    def check_after(self, start: ImportStart) -> int:
        """Raises Obstacle if a zygote must not repeat the import. Returns how many words it has taken from `random`."""
        self._library_path += set(sys.path) - start.path
        new_modules = sys.modules.keys() - start.modules
        for name in new_modules:
            if name == "torchft" or is_own(sys.modules.get(name), self._library_path):
                raise Obstacle(f"would import {name} with it")
        return self._count_draws(new_modules, start.random_states)

    def _count_draws(self, modules: set[str], states_before: dict[str, Any]) -> int:
        """Returns how many words an import has drawn. Raises Obstacle for any draw but the one word of DRAWS_ONCE."""
        changed = {name for name, state in generators.states().items() if states_before.get(name, state) != state}
        if not changed:
            return 0
        may_be_known_draw = changed == {"random"} and DRAWS_ONCE in modules
        if not may_be_known_draw or not self._has_drawn_first_word(states_before["random"]):
            raise Obstacle("would get other random numbers")
        return 1

    def _has_drawn_first_word(self, state_before: object) -> bool:
        """Returns whether `random` was unused in `state_before`, and has given exactly one word since."""
        if state_before != self._unused_random:
            return False
        expected = random.Random(0)
        expected.setstate(self._unused_random)
        expected.getrandbits(32)
        return expected.getstate() == random.getstate()

    def accept(self, start: ImportStart) -> None:
        """Makes the state after the import the one with which the next `check_before` compares."""
        if start.is_fully_checked:
            self._surroundings.remember()
        else:
            self._surroundings.remember_new_modules()

    def close(self) -> None:
        """Releases the program's frame, and the copies of the modules' globals."""
        self._call = None
        del self._surroundings


def _find_call(packages: Collection[str]) -> FrameType | None:
    """Returns the frame of the traced package that the program has called, if this thread is in one."""
    call = None
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package in packages:
            is_generator = frame.f_code.co_flags & inspect.CO_GENERATOR  # the program runs between its items
            call = None if is_generator else frame
        elif package != "slurm_ft" and package not in sys.stdlib_module_names:
            break
        frame = frame.f_back
    return call
