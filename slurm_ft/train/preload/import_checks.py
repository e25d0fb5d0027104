"""Checks whether a zygote could make one of the program's imports in its place, with the same result.

That is not so if the program has done something between two imports that the second one could depend on.
"""

from __future__ import annotations

import contextlib
import inspect
import os
import random
import sys
from collections.abc import Collection
from dataclasses import dataclass
from importlib.machinery import PathFinder
from types import FrameType, ModuleType
from typing import Any

from slurm_ft.node.rank_command import BOOTSTRAP
from slurm_ft.train.patches import generators
from slurm_ft.train.preload.packages import DRAWS_ONCE, IMPORT_FIRST, LIGHTNING_PACKAGES, globals_of, is_module, is_own
from slurm_ft.train.world.locations import OWN_PACKAGE

CHECKS_PER_CALL = 8
"""A check of all modules takes about 50 ms, and one call of the program can import hundreds, such as a list of
transformers' models. The program does not run between them, so only the first ones are checked."""

LIBRARY_FOLDERS = ("/site-packages", "/dist-packages")
OUTPUT_HOOKS = ("excepthook", "showwarning")
_MISSING = object()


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
        package = _package_of(str(frame.f_globals.get("__name__")))
        if package in packages:
            is_generator = frame.f_code.co_flags & inspect.CO_GENERATOR  # the program runs between its items
            call = None if is_generator else frame
        elif package != "slurm_ft" and package not in sys.stdlib_module_names:
            break
        frame = frame.f_back
    return call


class Surroundings:
    """The state of the interpreter after the last import. `packages` are those that a zygote imports."""

    def __init__(self, packages: Collection[str]) -> None:
        self._packages = packages
        self._globals: dict[str, tuple[ModuleType, dict[str, Any]]] = {}
        self._handlers = _root_handlers()
        self.remember()

    def remember(self) -> None:
        """Records the interpreter's settings and the globals of all watched modules."""
        self._settings = _settings()
        self._path = set(sys.path)
        self._names: set[str] = set()
        self._globals.clear()
        self.remember_new_modules()

    def remember_new_modules(self) -> None:
        """Records only the modules that are new, which is much faster than `remember`.

        What the imports have changed in other modules then counts as the program's doing.
        """
        new = sys.modules.keys() - self._names
        self._names |= new
        for name in sorted(new):
            module: Any = sys.modules.get(name)
            if self._is_watched(_package_of(name)) and is_module(module):
                self._globals[name] = module, globals_of(module).copy()

    def _is_watched(self, package: str) -> bool:
        return package in self._packages or package in sys.stdlib_module_names

    def find_change(self, next_module: str) -> str | None:
        """Returns what the program has done since `remember` that importing `next_module` must follow, or None."""
        if first := IMPORT_FIRST & sys.modules.keys():
            return f"imports {min(first)}"
        for name, value in _settings().items():
            if value != self._settings[name]:
                return f"changes {name}"
        changed_entries = self._path.symmetric_difference(sys.path)
        if any(_is_library_folder(entry) for entry in changed_entries):
            return "changes sys.path"
        # Lightning adds a handler if the root logger has none. dictConfig() disables the loggers that exist.
        depends_on_logging = _package_of(next_module) in LIGHTNING_PACKAGES or "logging.config" in sys.modules
        if depends_on_logging and _root_handlers() != self._handlers:
            return "configures logging"
        for name in sys.modules.keys() - self._names:
            if _is_stub(name):
                return f"replaces the module {name}"
        return self._find_patch()

    def _find_patch(self) -> str | None:
        """Describes the first monkey patch of a watched module, if there is one."""
        for name, (module, before) in self._globals.items():
            if sys.modules.get(name) is not module:
                return f"replaces the module {name}"
            now = globals_of(module)
            with contextlib.suppress(Exception):  # a changed value may be an array, which has no truth value
                if now == before:
                    continue
            for attribute, value in list(now.items()):
                if attribute in OUTPUT_HOOKS:
                    continue
                if self._is_patch(name, before.get(attribute, _MISSING), value):
                    return f"changes {name}.{attribute}"
        return None

    def _is_patch(self, module: str, old: Any, new: Any) -> bool:
        """Returns whether it counts as a monkey patch that a global of `module` has changed from `old` to `new`."""
        is_submodule = is_module(new) and new.__name__.startswith(f"{module}.")
        if new is old or is_submodule or _is_slurm_ft(new):
            return False
        if old is _MISSING:  # lazy modules add their own names
            return self._is_foreign_callable(new)
        return _package_of(module) in self._packages or callable(old)

    def _is_foreign_callable(self, value: Any) -> bool:
        """Returns whether `value` is a function or class that is defined outside the watched packages."""
        if not callable(value):
            return False
        defined_in = getattr(value, "__module__", None)
        if not defined_in:
            return False
        package = _package_of(str(defined_in))
        return bool(package) and not self._is_watched(package)


def _package_of(module: str) -> str:
    return module.partition(".")[0]


def _is_library_folder(path_entry: object) -> bool:
    return str(path_entry).rstrip("/").endswith(LIBRARY_FOLDERS)


def _settings() -> dict[str, Any]:
    """Returns the interpreter's settings on which an import may depend, by their names in messages."""
    get_dtype = globals_of(sys.modules.get("torch")).get("get_default_dtype")
    finders = sys.meta_path[: sys.meta_path.index(PathFinder)]
    return {
        "the working directory": os.getcwd(),
        "sys.stdout or sys.stderr": (sys.stdout, sys.stderr),  # log handlers keep the stream that they find on import
        "sys.meta_path": [finder for finder in finders if "slurm_ft" not in type(finder).__module__],
        "torch's default dtype": get_dtype() if get_dtype else None,
    }


def _root_handlers() -> list[Any]:
    logging = sys.modules.get("logging")
    return list(logging.root.handlers) if logging else []


def _is_stub(name: str) -> bool:
    """Returns whether a program has put this entry into sys.modules, as it does to hide or fake a package."""
    module = sys.modules[name]
    is_public_package = "." not in name and not name.startswith("_")
    comes_with_runtime = name in sys.stdlib_module_names or name == "cython_runtime"
    if not is_public_package or comes_with_runtime:
        return False
    return globals_of(module).get("__spec__") is None


def _is_slurm_ft(value: Any) -> bool:
    """Returns whether this is one of slurm-ft's patches, which it also applies to preloaded modules."""
    if not callable(value):
        return False
    code = getattr(value, "__code__", None)
    return str(getattr(code, "co_filename", "")).startswith(f"{OWN_PACKAGE}/")
