"""Parses srun command lines in the same way as srun."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

from slurm_ft.slurm import sbatch_syntax
from slurm_ft.slurm.sbatch_syntax import names

OPTIONAL_VALUE = sbatch_syntax.OPTIONAL_VALUE | names("bcast compress immediate kill-on-bad-exit pty send-libs x11")
NO_VALUE = (sbatch_syntax.NO_VALUE - {"wait"}) | names(
    "disable-status exact external-launcher interactive label multi-prog no-allocate overlap preserve-env "
    "quit-on-interrupt unbuffered wait-for-children whole"
)
REQUIRED_VALUE = sbatch_syntax.REQUIRED_VALUE | names(
    "accel-bind bcast-exclude cpu-bind epilog het-group jobid mpi msg-timeout prolog relative slurmd-debug task-epilog "
    "task-prolog threads wait container-image container-mounts container-workdir container-name container-save "
    "container-env environment uenv view"
)
NAMES = NO_VALUE | OPTIONAL_VALUE | REQUIRED_VALUE
SHORT = sbatch_syntax.SHORT | {
    "E": "preserve-env", "I": "immediate", "K": "kill-on-bad-exit", "T": "threads", "X": "disable-status",
    "Z": "no-allocate", "l": "label", "r": "relative", "u": "unbuffered",
}  # fmt: skip
ALIASES = {"cpu_bind": "cpu-bind", "mem_bind": "mem-bind", "tasks-per-node": "ntasks-per-node"}
_OPTIONS_VARIABLE = re.compile(r"\$.*(ARG|OPT|FLAG)", re.IGNORECASE)


def split(args: Sequence[str], unexpanded: bool = False) -> tuple[dict[str, str], tuple[str, ...]]:
    """Returns srun's options by long name, and the program.

    With `unexpanded`, a variable with a name such as `$SRUN_ARGS` is taken to hold options.
    """
    options: dict[str, str] = {}
    rest = list(args)
    while rest:
        if unexpanded and _OPTIONS_VARIABLE.match(rest[0]):
            del rest[0]
            continue
        if not rest[0].startswith("-"):
            break
        arg = rest.pop(0)
        if arg == "--":
            break
        if arg.startswith("--"):
            options |= _long_option(arg.removeprefix("--"), rest)
        else:
            options |= _short_options(arg.removeprefix("-"), rest)
    return options, tuple(rest)


def _long_option(text: str, rest: list[str]) -> dict[str, str]:
    """Parses `name=value` or `name`, which may be abbreviated. Removes a separate value from `rest`."""
    name, equals, value = text.partition("=")
    matches = [known for known in NAMES if known.startswith(name)]
    if len(matches) == 1:
        name = matches[0]
    name = ALIASES.get(name, name)
    if not equals:
        value = _take_value(name, rest)
    return {name: value}


def _short_options(letters: str, rest: list[str]) -> dict[str, str]:
    """Parses a group such as `lN2`, which ends at an option with a value. Removes a separate value from `rest`."""
    options = {}
    for index, letter in enumerate(letters):
        name = SHORT.get(letter, letter)
        if name in NO_VALUE:
            options[name] = ""
            continue
        attached = letters[index + 1 :]
        options[name] = attached or _take_value(name, rest)
        break
    return options


def _take_value(name: str, rest: list[str]) -> str:
    """Removes and returns the next argument if the option requires a value. Otherwise its value is empty."""
    return rest.pop(0) if name in REQUIRED_VALUE and rest else ""


def format_option(name: str, value: str) -> str:
    return f"--{name}={value}" if value else f"--{name}"


def without(args: Sequence[str], removed: Collection[str]) -> tuple[str, ...]:
    """Returns srun's arguments without the options whose long names are in `removed`, however they are spelled."""
    options, rest = split(args)
    if options.keys().isdisjoint(removed):
        return tuple(args)
    return (*(format_option(name, value) for name, value in options.items() if name not in removed), *rest)
