"""Chooses the number and size of a run's replicas. Reading the program only yields a first guess (core/relaunch.py).

The guess is one replica per node if `--min-replicas` is set, or if the program imports torchft or
`ReplicatedOptimizer`, or names a replica variable. Otherwise it is one replica on all nodes. An `srun` line or a
launcher for several nodes gives one replica on its nodes, without the spares. A shell command that uses a replica
variable is never relaunched.
"""

from __future__ import annotations

import ast
import contextlib
import os
import re
import shutil
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from slurm_ft.agent.launchers import strip_launcher
from slurm_ft.agent.zygote.preload import scan_program
from slurm_ft.controller.earlier_jobs import previous_spec
from slurm_ft.core.relaunch import GUESSES, Origin
from slurm_ft.core.spec import RunSpec
from slurm_ft.node.rank_command import detect_launcher, expand_titan, is_python, split_program_flag
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.scripts import wrappers
from slurm_ft.train.runtime.guards.replica_use import REPLICA_VARIABLES

_TORCHFT_NAME = re.compile(
    r"torchft\b|torchtitan\.experiments\.(torch)?ft\b|slurm_ft\.train\.(ReplicatedOptimizer|replicated|ft|local_sgd)\b"
)
_SHELL_VARIABLE = re.compile(rf"\$\{{?({'|'.join(sorted(REPLICA_VARIABLES))})\b")
_SHELL_COMMENT = re.compile(r"(^|\s)#.*")
_PYTHON_SHEBANG = re.compile(r"#!.*python")


@dataclass(frozen=True)
class LayoutRequest:
    """What the user has said about the layout. None stands for an option that is not set.

    Attributes:
        command: The command of each rank, without `srun`.
        replicas: `--replicas`.
        nodes_per_replica: `--nodes-per-replica`.
        has_minimum: Whether `--min-replicas` is set.
        launch_nodes: The nodes of the user's `srun` line, or of a launcher for several nodes.
        nodes: The nodes of the allocation, without the spares. None if the layout decides how many are needed.
    """

    command: tuple[str, ...]
    replicas: int | None = None
    nodes_per_replica: int | None = None
    has_minimum: bool = False
    launch_nodes: int | None = None
    nodes: int | None = None


@dataclass(frozen=True)
class RunLayout:
    replicas: int
    nodes_per_replica: int
    origin: Origin = Origin.GIVEN


def resolve_layout(request: LayoutRequest, environ: Mapping[str, str] = os.environ) -> RunLayout:
    """Returns the layout that a run starts with. Invalid numbers are left to `RunSpec.validate`."""
    nodes = request.nodes or 1
    if request.nodes_per_replica is not None:
        fitting = max(1, nodes // max(1, request.nodes_per_replica))
        return RunLayout(fitting if request.replicas is None else request.replicas, request.nodes_per_replica)
    if request.launch_nodes is not None:
        replicas = 1 if request.replicas is None else request.replicas
        available = nodes // max(1, replicas) if request.nodes else request.launch_nodes
        return RunLayout(replicas, max(1, min(request.launch_nodes, available)))
    if request.replicas is not None:
        return RunLayout(request.replicas, 1)
    if nodes == 1:
        return RunLayout(1, 1)
    origin = _sign_of_replicas(request.command, environ)
    if origin is None and request.has_minimum:
        origin = Origin.MIN_REPLICAS
    return RunLayout(1, nodes, Origin.DEFAULT) if origin is None else RunLayout(nodes, 1, origin)


@dataclass(frozen=True)
class ScriptSize:
    """What is known about the size of a script's run before its job starts.

    Attributes:
        script_nodes: The script's `#SBATCH --nodes`, or None.
        script_spares: The spare nodes that `script_nodes` includes.
        replicas: `--replicas`, or None if it is not set or the shell computes a part of the size.
        nodes_per_replica: `--nodes-per-replica`, or None if a launch line spreads the replicas over the job.
        spares: `--spares`.
        is_overridden: Whether `slurm-ft submit` was given one of these options, which replaces the script's size.
    """

    script_nodes: int | None
    script_spares: int = 0
    replicas: int | None = None
    nodes_per_replica: int | None = 1
    spares: int = 0
    is_overridden: bool = False


def nodes_for_script(size: ScriptSize) -> int | None:
    """Returns how many nodes a script's job needs, or None if that is unknown. `resolve_layout` later divides them."""
    nodes = size.script_nodes or 0
    if size.replicas and size.nodes_per_replica is not None:
        needed = size.replicas * size.nodes_per_replica + size.spares
        return (needed if size.is_overridden else max(nodes, needed)) or None
    may_grow = size.is_overridden or not nodes
    if size.replicas and may_grow:
        nodes = max(nodes, size.replicas + size.script_spares)
    if size.spares != size.script_spares:
        nodes = max(1, nodes - size.script_spares) + size.spares
    return nodes or None


def with_recorded_layout(spec: RunSpec, paths: RunPaths) -> RunSpec:
    """Replaces a guess by the layout of the run's last job, to which its checkpoints belong.

    The node count may have changed. One replica then stays one, and several replicas keep their size.
    """
    previous = previous_spec(paths) if spec.layout in GUESSES else None
    if previous is None or previous.layout == Origin.GIVEN:  # the user has removed the options on purpose
        return spec
    if previous.layout in GUESSES and not ledger_of(paths).state.trained:
        return spec
    nodes = spec.replicas * spec.replica.hosts
    size = nodes if previous.replicas == 1 else previous.replica.hosts
    had_one_node = previous.replicas * previous.replica.hosts == 1
    if had_one_node or nodes % size:
        return spec
    replicas = nodes // size
    return replace(spec.with_replicas(replicas), layout=Origin.RECORDED)


def _sign_of_replicas(command: Sequence[str], environ: Mapping[str, str]) -> Origin | None:
    """Returns what suggests that the command is written for several replicas, if anything does."""
    if not command:
        return None
    if "slurm_ft.train.titan" in expand_titan(command, "python"):
        return Origin.TORCHFT
    script = wrappers.read_script(wrappers.called_script(command)) or ""
    if _SHELL_VARIABLE.search(" ".join([*command, _SHELL_COMMENT.sub("", script)])):
        return Origin.WRAPPER  # no rank could observe that a shell has read it
    with warnings.catch_warnings(action="ignore"):  # the program's syntax warnings belong in its own log
        scans = list(filter(None, (scan_program(argv, environ) for argv in _python_commands(command, environ))))
        strings = {text for scan in scans for file in scan.files for text in _strings(file)}
    imports_torchft = any(_TORCHFT_NAME.match(name) for scan in scans for name in scan.names)
    if imports_torchft or "torchft" in strings:  # the latter as in import_module("torchft")
        return Origin.TORCHFT
    return Origin.VARIABLE if strings & REPLICA_VARIABLES else None


def _python_commands(command: Sequence[str], environ: Mapping[str, str]) -> Iterator[tuple[str, ...]]:
    """Yields the Python command lines that can be seen behind shells, prefixes and launchers."""
    for program in wrappers.programs(command, environ):
        argv = strip_launcher(program.argv) if detect_launcher(program.argv) else program.argv
        argv = tuple(arg for arg in argv if not arg.endswith("/slurm_ft/train/bootstrap.py"))
        if not argv:
            continue
        if is_python(argv[0]):
            yield split_program_flag(argv)
        elif (path := shutil.which(argv[0])) and _PYTHON_SHEBANG.match(wrappers.read_script(path) or ""):
            yield "python", path


def _strings(path: str) -> set[str]:
    """Returns the string literals in a file's code."""
    with contextlib.suppress(OSError, SyntaxError, ValueError, RecursionError):
        nodes = ast.walk(ast.parse(Path(path).read_bytes()))
        return {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
    return set()
