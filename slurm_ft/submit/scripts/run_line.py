"""Finds the `slurm-ft run` commands in a user's sbatch script."""

from __future__ import annotations

import functools
import re
from typing import NamedTuple

from slurm_ft.submit.scripts import shell
from slurm_ft.submit.scripts.shell import Command

_NAME = re.compile(r"slurm[-_]ft\b", re.IGNORECASE)
_RUN = re.compile(r"""slurm[-_]ft["'}]*\s+run\b""", re.IGNORECASE)


class RunLine(NamedTuple):
    """A `slurm-ft run` command, with its options and its program as written."""

    command: Command
    options: tuple[str, ...]
    program: tuple[str, ...]


def mentions_slurm_ft(text: str) -> bool:
    """Returns whether slurm-ft appears outside comments, which includes uses of its Python API."""
    return bool(_NAME.search(re.sub(r"(?<!\S)#.*", "", text)))


def is_run(command: Command) -> bool:
    return any(_RUN.search(" ".join(args)) for args in (command.words, command.argv))


@functools.lru_cache(1)  # several checks ask about the same script
def run_commands(text: str) -> tuple[Command, ...]:
    return tuple(filter(is_run, shell.commands(text))) if _NAME.search(text) else ()


def shell_outlives_run(text: str) -> bool:
    """Returns whether the script calls `slurm-ft run` without `exec`, so that a signal would go to the shell."""
    runs = run_commands(text)
    return bool(runs) and not any("exec" in command.prefixes for command in runs)


def first_run_line(text: str) -> RunLine | None:
    """Returns the first `slurm-ft run OPTIONS -- PROGRAM`, or None if there is none in that form."""
    commands = run_commands(text)
    return as_run_line(commands[0]) if commands else None


def as_run_line(command: Command) -> RunLine | None:
    """Splits a command of the form `slurm-ft run OPTIONS -- PROGRAM`. Returns None for any other."""
    words = command.words
    for index in range(2, len(words)):
        follows_run = words[index - 1] == "run" and _NAME.search(words[index - 2])
        args = words[index:]
        if follows_run and "--" in args:
            dashes = args.index("--")
            return RunLine(command, options=args[:dashes], program=args[dashes + 1 :])
    return None


def has_alternatives(text: str) -> bool:
    """Returns whether the script may take another `slurm-ft run` in place of its first."""
    commands = run_commands(text)
    if len(commands) < 2:
        return False
    return commands[0].conditional or commands[0].after_operator
