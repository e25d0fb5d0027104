"""Reads the `slurm-ft run` line of a user's sbatch script, before the shell has expanded it.

Options are a dictionary by parameter name, in which None stands for a value that the shell computes in the job.
"""

from __future__ import annotations

import itertools
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from slurm_ft.cli import run
from slurm_ft.submit.program_checks import check_dashes
from slurm_ft.submit.scripts import prologue, run_line, shell
from slurm_ft.submit.scripts.script import Script

UNKNOWN_OPTIONS = ""
"""The key for a computed argument that may hold any options, such as `$EXTRA`."""


def parse_run_line(script: Script) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Returns the options and the program of the script's first `slurm-ft run`. Raises UsageError for bad options."""
    for command in run_line.run_commands(script.text):
        before_program = itertools.takewhile(lambda word: word != "--", command.words)
        check_dashes(before_program, f"{script.path}, line {command.line}")
    line = run_line.first_run_line(script.text)
    if line is None:
        return {}, ()
    literal, computed = _separate_computed(line.options)
    given = run.parse_options(shlex.split(" ".join(literal)), f"{script.path}, line {line.command.line}")
    program = tuple(arg.strip("\"'") for arg in line.program)
    return given | dict.fromkeys(computed), program


def _separate_computed(args: Sequence[str]) -> tuple[list[str], list[str]]:
    """Returns the literal arguments, and the names of the options whose values the shell computes."""
    names = {flag: item.name for item in run.run_command.params if item.name for flag in item.opts}
    literal: list[str] = []
    computed = []
    for arg in args:
        if "$" not in arg and "`" not in arg:
            literal.append(arg)
            continue
        follows_option = bool(literal) and literal[-1] in names
        if arg.startswith("-"):  # --name=$NAME
            flag = arg.partition("=")[0]
            computed.append(names.get(flag, UNKNOWN_OPTIONS))
        elif follows_option and "$" in arg:  # --name $NAME
            flag = literal.pop()
            computed.append(names[flag])
        else:
            computed.append(UNKNOWN_OPTIONS)
    return literal, computed


def is_computed(given: Mapping[str, Any], names: Iterable[str]) -> bool:
    """Returns whether the shell computes the value of one of these options."""
    return any(given[name] is None for name in names if name in given)


def program_of_line(line: run_line.RunLine) -> tuple[str, ...]:
    """Returns the arguments after `--`, with the script's variables expanded as far as they are known."""
    argv = line.command.argv
    return argv[argv.index("--") + 1 :]


def surroundings_of(script: Script, line: run_line.RunLine) -> prologue.ScriptSurroundings:
    """Returns what is known about the directory and the environment in which the line runs."""
    return prologue.of_run(script.options, commands_before(script, line.command), line.command)


def commands_before(script: Script, last: shell.Command) -> Iterator[shell.Command]:
    return itertools.takewhile(lambda command: command != last, shell.commands(script.text))
