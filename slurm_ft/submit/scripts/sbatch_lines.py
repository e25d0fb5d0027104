"""Parses #SBATCH lines in the same way as sbatch.

sbatch reads these lines up to the first command, splits them with its own quoting rules, and passes them to
getopt_long. So a long option can be any unambiguous prefix, `-N2` means `-N 2`, and `-HQ` is two options. `#SBATCH
hetjob` starts the next component of a heterogeneous job.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from slurm_ft.slurm.sbatch_syntax import NAMES, NO_VALUE, OPTIONAL_VALUE, REQUIRED_VALUE, SHORT

PREFIX = "#SBATCH"
BLANKS = " \t\v\f\r"
COMPONENT = ("hetjob", "packjob")
VARIABLES = {"SBATCH_TIMELIMIT": "time", "SBATCH_ARRAY_INX": "array", "SBATCH_MEM_PER_NODE": "mem",
             "SBATCH_REQ_SWITCH": "switches"}  # fmt: skip
"""The SBATCH_* variables whose names differ from their options."""
ALIASES = {"no-requeue": "requeue", "tasks-per-node": "ntasks-per-node", "cluster": "clusters"}
"""Options that control the same setting as another one. The later one in a script wins."""


def header_lines(text: str) -> list[str]:
    """Returns the lines before the script's first command."""
    return list(itertools.takewhile(lambda line: not is_command(line), text.split("\n")))


def is_command(line: str) -> bool:
    """Returns whether a line is neither blank nor a comment."""
    rest = line.strip(BLANKS)
    return bool(rest) and not rest.startswith("#")


def split_line(line: str) -> list[str]:
    """Splits the text after `#SBATCH` into arguments. Raises ValueError for an unmatched quote."""
    args: list[str] = []
    arg = ""
    quote = ""
    escaped = False
    for char in line:
        if escaped:
            arg += char
            escaped = False
        elif char == "\\":
            escaped = True
        elif char == quote:
            quote = ""
        elif quote:
            arg += char
        elif char in "\"'":
            quote = char
        elif char == "#":
            break
        elif char not in BLANKS:
            arg += char
        elif arg:
            args.append(arg)
            arg = ""
    if quote:
        raise ValueError(f"No closing quotation: unmatched {quote}")
    return [*args, arg] if arg else args


def begins_component(args: Sequence[str]) -> bool:
    return bool(args) and args[0].lower() in COMPONENT


def parse_options(args: Iterable[str]) -> dict[str, str]:
    """Maps long option names to their values, with '' for flags. Arguments that are not options are ignored."""
    options: dict[str, str] = {}
    rest = iter(args)
    for arg in rest:
        if arg.startswith("--"):
            name, equals, value = arg[2:].partition("=")
            name = expand_abbreviation(name)
            if name in REQUIRED_VALUE and not equals:
                value = next(rest, "")
            setting = ALIASES.get(name, name)
            options.pop(setting, None)  # so that the options are in the order of their last mention
            options[setting] = value
        elif arg.startswith("-"):
            options |= _parse_short_options(arg[1:], rest)
    return options


def expand_abbreviation(name: str) -> str:
    """Expands an abbreviated option name. Ambiguous and unknown names, such as site options, are unchanged."""
    if name in NAMES:
        return name
    matches = [known for known in NAMES if known.startswith(name)]
    return matches[0] if len({ALIASES.get(known, known) for known in matches}) == 1 else name


def _parse_short_options(letters: str, rest: Iterator[str]) -> dict[str, str]:
    options: dict[str, str] = {}
    while letters:
        name = SHORT.get(letters[0], letters[0])
        letters = letters[1:]
        if name in NO_VALUE:
            options[name] = ""
            continue
        value = letters.removeprefix("=")
        if not value and name not in OPTIONAL_VALUE:
            value = next(rest, "")
        options[name] = value
        break
    return options


def options_from_environ(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the options set by variables such as SBATCH_TIMELIMIT, which override #SBATCH lines."""
    options: dict[str, str] = {}
    for name, value in environ.items():
        if name.startswith("SBATCH_"):
            option = VARIABLES.get(name) or name.removeprefix("SBATCH_").lower().replace("_", "-")
            if option in NAMES:
                options[ALIASES.get(option, option)] = value
    return options


def gpus_per_node(options: Mapping[str, str]) -> int | None:
    """Returns the GPUs per node that any of sbatch's GPU options request, or None if that is undetermined."""
    per_node = _count_gpus(options.get("gpus-per-node", "")) or _count_gpus(options.get("gres", ""), "gpu")
    if per_node is not None:
        return per_node
    total = _count_gpus(options.get("gpus", ""))
    if total is not None:
        return _divide_evenly(total, options.get("nodes", "1"))
    per_task = _count_gpus(options.get("gpus-per-task", "")) or _count_gpus(options.get("tres-per-task", ""), "gpu")
    tasks = tasks_per_node(options) or "1"
    if per_task is None or not tasks.isdigit():
        return None
    return per_task * int(tasks)


def _divide_evenly(gpus: int, nodes: str) -> int | None:
    """Returns the GPUs of each node, or None if they differ or `nodes` is not one number."""
    if not nodes.isdigit():
        return None
    per_node, rest = divmod(gpus, max(1, int(nodes)))
    return None if rest else per_node


def tasks_per_node(options: Mapping[str, str]) -> str:
    """Returns the number of tasks that srun would start per node, or '' if the options do not specify it."""
    tasks = options.get("ntasks", "")
    nodes = options.get("nodes", "1")
    if tasks.isdigit() and nodes.isdigit() and int(nodes):
        return str(max(1, int(tasks) // int(nodes)))
    return options.get("ntasks-per-node", "")


def uneven_gpus(options: Mapping[str, str]) -> str | None:
    """Returns a message if --gpus does not divide evenly among the nodes."""
    total = _count_gpus(options.get("gpus", ""))
    nodes = options.get("nodes", "")
    if total is None or not nodes.isdigit():
        return None
    if _divide_evenly(total, nodes) is not None:
        return None
    return f"--gpus={options['gpus']} on {nodes} nodes gives some nodes more GPUs than others"


def _count_gpus(text: str, kind: str = "") -> int | None:
    """Counts the GPUs in `4` or `a100:2,h100:2` or, with `kind`, in `gpu:a100:4,nvme:1`, `gres/gpu=4` or `gpu`."""
    counts = []
    for item in filter(None, text.split(",")):
        fields = re.split(r"[:=]", re.sub(r"\(.*\)", "", item).removeprefix("gres/").removeprefix("gres:"))
        if kind and fields[0] != kind:
            continue
        counts.append(int(fields[-1]) if fields[-1].isdigit() else 1)
    return sum(counts) if counts else None
