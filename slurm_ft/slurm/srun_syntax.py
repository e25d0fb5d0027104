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


def split(args: Sequence[str], unexpanded: bool = False) -> tuple[dict[str, str], tuple[str, ...]]:
    """Returns srun's options by long name, and the program.

    With `unexpanded`, a variable with a name such as `$SRUN_ARGS` is taken to hold options.
    """
    options: dict[str, str] = {}
    rest = list(args)
    while rest and (rest[0].startswith("-") or (unexpanded and re.match(r"(?i)\$.*(ARG|OPT|FLAG)", rest[0]))):
        arg = rest.pop(0)
        if arg == "--":
            break
        if arg.startswith("--"):
            name, equals, value = arg[2:].partition("=")
            matches = [known for known in NAMES if known.startswith(name)]
            name = matches[0] if len(matches) == 1 else name
            name = ALIASES.get(name, name)
            options[name] = rest.pop(0) if name in REQUIRED_VALUE and rest and not equals else value
            continue
        for index, letter in enumerate(arg[1:] if arg.startswith("-") else "", 2):
            name = SHORT.get(letter, letter)
            options[name] = ""
            if name not in NO_VALUE:
                options[name] = arg[index:] or (rest.pop(0) if name in REQUIRED_VALUE and rest else "")
                break
    return options, tuple(rest)


def format_option(name: str, value: str) -> str:
    return f"--{name}={value}" if value else f"--{name}"


def without(args: Sequence[str], removed: Collection[str]) -> tuple[str, ...]:
    """Returns srun's arguments without the options whose long names are in `removed`, however they are spelled."""
    options, rest = split(args)
    if options.keys().isdisjoint(removed):
        return tuple(args)
    return (*(format_option(name, value) for name, value in options.items() if name not in removed), *rest)
