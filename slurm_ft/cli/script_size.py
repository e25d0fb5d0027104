"""Works out how many nodes the job of a user's sbatch script has, and how many its run needs."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from slurm_ft.cli.script_options import (
    is_computed,
    program_of_line,
)
from slurm_ft.errors import UsageError
from slurm_ft.launch.clusters import backend_of
from slurm_ft.node.rank_command import detect_launcher
from slurm_ft.submit.layout import ScriptSize, nodes_for_script
from slurm_ft.submit.scripts import run_line
from slurm_ft.submit.scripts.script import Script
from slurm_ft.submit.scripts.wrappers import find_launcher, requested_nodes

SIZE_OPTIONS = frozenset({"replicas", "nodes_per_replica", "spares"})
"""The options of `slurm-ft run` that determine its number of nodes."""


def needed_nodes(script: Script, given: Mapping[str, Any], is_resized: bool, script_spares: int) -> int | None:
    """Returns the number of nodes that the run needs, or None if it is unknown.

    Args:
        script: The user's script.
        given: The options of its run, from all sources.
        is_resized: Whether the command line of `submit` sets one of SIZE_OPTIONS.
        script_spares: The spare nodes that the script's --nodes includes.

    Raises:
        UsageError: The script requests fewer nodes than its own options need.
    """
    script_nodes = _minimum_nodes(script)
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
        raise UsageError(
            f"{script.path} asks Slurm for {script.options['nodes']} nodes, and its replicas need {needed}",
            f"nodes = replicas x nodes-per-replica + spares: write #SBATCH --nodes={needed}",
        )
    return needed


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
