"""Chooses the number and size of a run's replicas.

Without options, reading the program yields only a first guess (core/relaunch.py).

The guess is one replica per node if `--min-replicas` is set, or if the program imports torchft or
`ReplicatedOptimizer`, or names a replica variable. Otherwise it is one replica on all nodes. An `srun` line or a
launcher for several nodes gives one replica on its nodes, without the spares. A shell command that uses a replica
variable is never relaunched.

With `--jobs`, nothing is guessed, because the option itself asks for replicas. Each node is one, unless an `srun` line
or a launcher spans several: such a line describes one job.
"""

from __future__ import annotations

import ast
import math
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
        jobs: `--jobs`. Each has an allocation of `nodes`.
    """

    command: tuple[str, ...]
    replicas: int | None = None
    nodes_per_replica: int | None = None
    has_minimum: bool = False
    launch_nodes: int | None = None
    nodes: int | None = None
    jobs: int = 1


@dataclass(frozen=True)
class RunLayout:
    """The replicas of a run. `origin` says whether the user has chosen them, or on what the guess rests."""

    replicas: int
    nodes_per_replica: int
    origin: Origin = Origin.GIVEN


def resolve_layout(request: LayoutRequest, environ: Mapping[str, str] = os.environ) -> RunLayout:
    """Returns the layout that a run starts with. Invalid numbers are left to `RunSpec.validate`."""
    if request.jobs > 1:
        return _shared_layout(request)
    nodes = request.nodes or 1
    replicas = request.replicas
    if request.nodes_per_replica is not None:
        if replicas is None:
            replicas = max(1, nodes // max(1, request.nodes_per_replica))
        return RunLayout(replicas, request.nodes_per_replica)
    if request.launch_nodes is not None:
        if replicas is None:
            replicas = 1
        size = request.launch_nodes
        if request.nodes:
            size = min(size, request.nodes // max(1, replicas))
        return RunLayout(replicas, max(1, size))
    if replicas is not None:
        return RunLayout(replicas, 1)
    return _guess(request, nodes, environ)


def _shared_layout(request: LayoutRequest) -> RunLayout:
    """Returns the layout of a run that several jobs share. A replica may be too large for a job (shared_size.py)."""
    size = request.nodes_per_replica
    if size is None:
        size = request.launch_nodes or 1
        if request.nodes and request.replicas:
            replicas_per_job = math.ceil(max(1, request.replicas) / request.jobs)
            size = min(size, max(1, request.nodes // replicas_per_job))
    if request.replicas is not None:
        return RunLayout(request.replicas, size)
    replicas_per_job = max(1, (request.nodes or 1) // max(1, size))
    return RunLayout(request.jobs * replicas_per_job, size)


def _guess(request: LayoutRequest, nodes: int, environ: Mapping[str, str]) -> RunLayout:
    """Chooses between one replica on each node and one replica on all of them."""
    if nodes == 1:
        return RunLayout(1, 1)
    sign = _sign_of_replicas(request.command, environ)
    if sign is not None:
        return RunLayout(nodes, 1, sign)
    if request.has_minimum:
        return RunLayout(nodes, 1, Origin.MIN_REPLICAS)
    return RunLayout(1, nodes, Origin.DEFAULT)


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
    nodes = _node_count(size)
    return nodes or None


def _node_count(size: ScriptSize) -> int:
    nodes = size.script_nodes or 0
    if size.replicas and size.nodes_per_replica is not None:
        needed = size.replicas * size.nodes_per_replica + size.spares
        return needed if size.is_overridden else max(nodes, needed)
    may_grow = size.is_overridden or not nodes
    if size.replicas and may_grow:
        nodes = max(nodes, size.replicas + size.script_spares)
    if size.spares != size.script_spares:
        nodes = max(1, nodes - size.script_spares) + size.spares
    return nodes


def with_recorded_layout(spec: RunSpec, paths: RunPaths) -> RunSpec:
    """Replaces a guess by the layout of the run's last job, to which its checkpoints belong.

    The node count may have changed. One replica then stays one, and several replicas keep their size.
    """
    if spec.layout not in GUESSES:
        return spec
    previous = previous_spec(paths)
    if previous is None or previous.layout == Origin.GIVEN:  # the user has removed the options on purpose
        return spec
    is_untried_guess = previous.layout in GUESSES and not ledger_of(paths).state.trained
    if is_untried_guess:
        return spec
    nodes = spec.replicas * spec.replica.hosts
    size = nodes if previous.replicas == 1 else previous.replica.hosts
    had_one_node = previous.replicas * previous.replica.hosts == 1
    if had_one_node or nodes % size:
        return spec
    return replace(spec.with_replicas(nodes // size), layout=Origin.RECORDED)


def _sign_of_replicas(command: Sequence[str], environ: Mapping[str, str]) -> Origin | None:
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
