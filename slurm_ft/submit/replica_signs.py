"""Reads a command and its program for signs that they are written for several replicas."""

from __future__ import annotations

import ast
import re
import shutil
import warnings
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from slurm_ft.agent.launchers import strip_launcher
from slurm_ft.agent.zygote.preload import scan_program
from slurm_ft.core.relaunch import Origin
from slurm_ft.node.rank_command import detect_launcher, expand_titan, is_python, split_program_flag
from slurm_ft.submit.scripts import wrappers
from slurm_ft.train.runtime.guards.replica_use import REPLICA_VARIABLES

_TORCHFT_NAME = re.compile(
    r"torchft\b|torchtitan\.experiments\.(torch)?ft\b|slurm_ft\.train\.(ReplicatedOptimizer|replicated|ft|local_sgd)\b"
)
_SHELL_VARIABLE = re.compile(rf"\$\{{?({'|'.join(sorted(REPLICA_VARIABLES))})\b")
_SHELL_COMMENT = re.compile(r"(^|\s)#.*")
_PYTHON_SHEBANG = re.compile(r"#!.*python")


def sign_of_replicas(command: Sequence[str], environ: Mapping[str, str]) -> Origin | None:
    """Returns what suggests that the command is written for several replicas, if anything does."""
    if not command:
        return None
    if "slurm_ft.train.titan" in expand_titan(command, "python"):
        return Origin.TORCHFT
    if _shell_uses_replica_variable(command):
        return Origin.WRAPPER  # no rank could observe that a shell has read it
    imports, strings = _read_python_programs(command, environ)
    imports_torchft = any(map(_TORCHFT_NAME.match, imports))
    if imports_torchft or "torchft" in strings:  # the latter as in import_module("torchft")
        return Origin.TORCHFT
    if strings & REPLICA_VARIABLES:
        return Origin.VARIABLE
    return None


def _shell_uses_replica_variable(command: Sequence[str]) -> bool:
    script = wrappers.read_called_script(command) or ""
    text = " ".join([*command, _SHELL_COMMENT.sub("", script)])
    return _SHELL_VARIABLE.search(text) is not None


def _read_python_programs(command: Sequence[str], environ: Mapping[str, str]) -> tuple[set[str], set[str]]:
    """Returns the names that the command's Python programs import, and the string literals in their files."""
    imports: set[str] = set()
    strings: set[str] = set()
    with warnings.catch_warnings(action="ignore"):  # the program's syntax warnings belong in its own log
        for argv in _python_commands(command, environ):
            scan = scan_program(argv, environ)
            if not scan:
                continue
            imports.update(scan.names)
            for file in scan.files:
                strings |= _strings(file)
    return imports, strings


def _python_commands(command: Sequence[str], environ: Mapping[str, str]) -> Iterator[tuple[str, ...]]:
    """Yields the Python command lines that can be seen behind shells, prefixes and launchers."""
    for program in wrappers.programs(command, environ):
        argv = strip_launcher(program.argv) if detect_launcher(program.argv) else program.argv
        argv = tuple(arg for arg in argv if not arg.endswith("/slurm_ft/train/bootstrap.py"))
        if not argv:
            continue
        if is_python(argv[0]):
            yield split_program_flag(argv)
            continue
        path = shutil.which(argv[0])
        if path and _is_python_script(path):
            yield "python", path


def _is_python_script(path: str) -> bool:
    text = wrappers.read_script(path)
    return text is not None and _PYTHON_SHEBANG.match(text) is not None


def _strings(path: str) -> set[str]:
    """Returns the string literals in a file's code."""
    try:
        tree = ast.parse(Path(path).read_bytes())
    except (OSError, SyntaxError, ValueError, RecursionError):
        return set()
    return {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant) and isinstance(node.value, str)}
