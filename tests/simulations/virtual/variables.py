"""Gives each virtual rank its own global variables, although all share one interpreter.

They are found in the source, so that a new one cannot be shared by mistake.
"""

from __future__ import annotations

import ast
import functools
import inspect
import sys
from collections.abc import Sequence
from types import CodeType, ModuleType

MODULES = ("notices", "patches.observer", "recovery", "runtime", "single_replica", "world")
"""Modules and packages of slurm_ft.train."""
UNUSED = tuple(f"slurm_ft.train.single_replica.{name}" for name in ("adapters", "patches", "presets"))
"""No virtual rank runs these, but another test may have imported them."""


def _variable(statement: ast.stmt) -> str:
    """Returns the name that a statement assigns, unless that is a constant or a type."""
    target = statement.targets[0] if isinstance(statement, ast.Assign) else getattr(statement, "target", None)
    name = target.id if isinstance(target, ast.Name) else ""
    is_shared = name in ("logger", "__all__")
    return name if (name.islower() and not is_shared) or name == "COMMANDS" else ""


def _registers(statement: ast.stmt) -> bool:
    is_simple = isinstance(statement, (ast.Assign, ast.Expr)) and not isinstance(statement.value, ast.Constant)
    return is_simple and any(word in ast.unparse(statement) for word in (".subscribe(", "COMMANDS["))


@functools.cache
def _initialization(module: ModuleType) -> tuple[list[str], CodeType]:
    body = [each for each in ast.parse(inspect.getsource(module)).body if _variable(each) or _registers(each)]
    names = [name for name in map(_variable, body) if name]
    return names, compile(ast.Module(body, []), module.__file__, "exec", dont_inherit=False)


class Variables:
    """Create it before any rank starts, and call `switch_to(None)` at the end.

    `attributes` are those of other packages that a rank changes, each as its owner and name.
    """

    def __init__(self, modules: tuple[str, ...] = MODULES, attributes: Sequence[tuple[object, str]] = ()) -> None:
        prefixes = tuple(f"slurm_ft.train.{name}" for name in modules)
        # sys.modules lists a module after those that it imports.
        names = [name for name in list(sys.modules) if name.startswith(prefixes) and not name.startswith(UNUSED)]
        self._modules = [sys.modules[name] for name in names]
        self._places = [(module, name) for module in self._modules for name in _initialization(module)[0]]
        self._places += attributes
        self._initial = [(place, name, getattr(place, name)) for place, name in attributes]
        self._owner = None
        self._saved: dict[object, list] = {}

    def create_for(self, owner: object) -> None:
        self._save()
        self._owner = owner
        for module in self._modules:
            exec(_initialization(module)[1], vars(module))
        for place, name, value in self._initial:
            setattr(place, name, list(value) if isinstance(value, list) else value)

    def switch_to(self, owner: object) -> None:
        if owner is not self._owner:
            self._save()
            self._owner = owner
            for (place, name), value in zip(self._places, self._saved[owner], strict=True):
                setattr(place, name, value)

    def _save(self) -> None:
        self._saved[self._owner] = [getattr(place, name) for place, name in self._places]
