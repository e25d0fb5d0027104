"""The core does no I/O and reads no clock, so replaying a log and simulating a run give the controller's results."""

import ast
from pathlib import Path

import pytest

from slurm_ft import core

PURE_MODULES = (
    "__future__", "collections", "dataclasses", "datetime", "difflib", "enum", "functools", "heapq", "itertools",
    "json", "math", "re", "shlex", "typing", "slurm_ft.core", "slurm_ft.env", "slurm_ft.errors",
    "slurm_ft.util.statistics", "slurm_ft.util.units",
)  # fmt: skip
FILES = sorted(Path(core.__file__).parent.rglob("*.py"))
IMPURE_BUILTINS = {"open", "print", "input", "__import__"}
IMPURE_METHODS = {"now", "utcnow", "today", "open", "read_text", "read_bytes", "write_text", "write_bytes", "stat"}


def impurities(source):
    imports = []
    calls = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Import():
                imports += [alias.name for alias in node.names]
            case ast.ImportFrom():
                imports += [f"{node.module}.{alias.name}" for alias in node.names]
            case ast.Call(func=ast.Name(id=name)) if name in IMPURE_BUILTINS:
                calls.append(name)
            case ast.Call(func=ast.Attribute(attr=name)) if name in IMPURE_METHODS:
                calls.append(name)
    allowed = tuple(f"{module}." for module in PURE_MODULES)
    return calls + [name for name in imports if not f"{name}.".startswith(allowed)]


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.name)
def test_core_module_is_pure(file):
    assert impurities(file.read_text()) == []


@pytest.mark.parametrize(
    "source",
    ["def f(): import time", "import resource", "from slurm_ft.run_folder import paths", "open('x')", "datetime.now()"],
)
def test_impure_code_is_detected(source):
    assert impurities(source)
