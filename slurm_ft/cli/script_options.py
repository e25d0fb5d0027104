"""Reads the `slurm-ft run` line of a user's sbatch script, before the shell has expanded it, and sizes its job.

Options are a dictionary by parameter name, in which None stands for a value that the shell computes in the job.
"""

from __future__ import annotations

import itertools
import math
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from slurm_ft.cli import run
from slurm_ft.errors import UsageError
from slurm_ft.launch.clusters import backend_of
from slurm_ft.node.rank_command import detect_launcher
from slurm_ft.submit.layout import ScriptSize, nodes_for_script
from slurm_ft.submit.program_checks import check_dashes
from slurm_ft.submit.scripts import prologue, run_line, shell
from slurm_ft.submit.scripts.script import Script
from slurm_ft.submit.scripts.wrappers import find_launcher, requested_nodes

UNKNOWN_OPTIONS = ""
"""The key for a computed argument that may hold any options, such as `$EXTRA`."""
SIZE_OPTIONS = frozenset({"replicas", "nodes_per_replica", "spares"})
"""The options of `slurm-ft run` that determine its number of nodes."""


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


def needed_nodes(
    script: Script, given: Mapping[str, Any], is_resized: bool, script_spares: int, jobs: int = 1
) -> int | None:
    """Returns the number of nodes that the run needs, or None if it is unknown.

    Args:
        script: The user's script.
        given: The options of its run, from all sources.
        is_resized: Whether the command line of `submit` sets one of SIZE_OPTIONS.
        script_spares: The spare nodes that the script's --nodes includes.
        jobs: The number of jobs that the script's --nodes describes one of. The result is for all of them.

    Raises:
        UsageError: The script requests fewer nodes than its own options need.
    """
    script_nodes = _minimum_nodes(script)
    if script_nodes:
        script_nodes *= jobs
    if backend_of(given.get("cluster") or "").is_one_machine:
        return script_nodes
    replicas = None if is_computed(given, SIZE_OPTIONS) else given.get("replicas")
    nodes_per_replica = given.get("nodes_per_replica", 1)
    if replicas and "nodes_per_replica" not in given and _spans_job(script):
        nodes_per_replica = None
    size = ScriptSize(
        script_nodes,
        script_spares,
        replicas=replicas,
        nodes_per_replica=nodes_per_replica,
        spares=given.get("spares") or 0,
        is_overridden=is_resized,
    )
    needed = nodes_for_script(size)
    if is_resized or not script_nodes:
        return needed
    if needed and needed > script_nodes:
        if _has_minimum(given, script_nodes // (nodes_per_replica or 1)):
            return script_nodes
        asked = script.options["nodes"] if jobs == 1 else f"{jobs} x {script.options['nodes']}"
        raise UsageError(
            f"{script.path} asks Slurm for {asked} nodes, and its replicas need {needed}",
            f"nodes = replicas x nodes-per-replica + spares: write #SBATCH --nodes={math.ceil(needed / jobs)}",
        )
    return needed


def _has_minimum(given: Mapping[str, Any], fitting: int) -> bool:
    """Returns whether --min-replicas lets the `fitting` replicas train until other jobs bring the rest."""
    if "min_replicas" not in given or not 0 < fitting < (given.get("replicas") or 0):
        return False
    return given["min_replicas"] is None or given["min_replicas"] <= fitting


def _minimum_nodes(script: Script) -> int | None:
    """Returns the fewest nodes that the script's --nodes allows, such as 2 for `2-4`, or None if that is unknown."""
    minimum = re.match(r"\d+(?![\dkm])", script.options.get("nodes", ""))
    if minimum is None:
        return None
    return int(minimum[0]) or None


def _spans_job(script: Script) -> bool:
    """Returns whether the script's run takes its node count from an srun or a multi-node launcher."""
    line = run_line.first_run_line(script.text)
    if line is None:
        return False
    program = program_of_line(line)
    launcher = find_launcher(program, line.command.variables)
    if detect_launcher(program) == "srun":
        return True
    return bool(launcher) and requested_nodes(launcher) != 1


def certain_nodes(script: Script) -> int | None:
    """Returns the size of the job, or None if Slurm may choose it."""
    if "nodes" not in script.options:
        is_implied = any(name in script.options for name in ("ntasks", "gpus", "nodelist", "nodefile"))
        return None if is_implied else 1
    nodes = script.options["nodes"]
    if not nodes.isdecimal():
        return None
    return int(nodes) or None


def scaled_totals(script: Script, nodes: int) -> dict[str, str]:
    """Returns the script's --ntasks and --gpus for a job of `nodes` nodes, so that each node keeps its share."""
    requested = script.options.get("nodes", "")
    if not requested.isdecimal() or int(requested) in (0, nodes):
        return {}
    totals = {}
    for name in ("ntasks", "gpus"):
        kind, colon, total = script.options.get(name, "").rpartition(":")
        if not total.isdecimal():
            continue
        share, remainder = divmod(int(total), int(requested))
        if remainder:
            continue
        totals[name] = f"{kind}{colon}{share * nodes}"
        if name == "ntasks":
            totals["ntasks-per-node"] = str(share)
    return totals
