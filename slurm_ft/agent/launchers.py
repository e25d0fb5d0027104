"""Detects launchers such as torchrun in the user's command. slurm-ft starts the ranks itself, so they are redundant."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from slurm_ft.core.spec import ReplicaSpec
from slurm_ft.errors import UsageError
from slurm_ft.rank_command import is_python, program_index, split_program_flag

PER_NODE_LAUNCHERS = frozenset({"torchrun", "accelerate", "deepspeed", "composer"})
"""Launchers that start only local processes, so running one on each node is valid."""

MULTI_NODE_LAUNCHERS = frozenset({"srun", "mpirun", "mpiexec", "orterun"})

LAUNCHER_MODULES = {
    "torch.distributed.run": "torchrun",
    "torch.distributed.launch": "torchrun",
    "accelerate.commands.launch": "accelerate",
    "deepspeed.launcher.runner": "deepspeed",
    "composer.cli.launcher": "composer",
}


def detect_launcher(command: Sequence[str]) -> str:
    """Returns the name of the launcher that the command runs, or '' if it runs another program."""
    command = split_program_flag(command)
    name = Path(command[0]).name if command else ""
    if name == "accelerate" and command[1:2] != ("launch",):
        return ""
    if is_python(name):
        index = program_index(command) or len(command)
        flag, *module = command[index : index + 2] or ("",)
        return LAUNCHER_MODULES.get(module[0], "") if flag == "-m" and module else ""
    return name if name in PER_NODE_LAUNCHERS | MULTI_NODE_LAUNCHERS else ""


def strip_launcher(command: Sequence[str]) -> tuple[str, ...]:
    """Returns the command that a launcher would run, or () if its arguments do not reveal it."""
    command = split_program_flag(command)
    rest = command[1:]
    if is_python(command[0]):
        rest = command[2 + command.index("-m") :]
    for index, arg in enumerate(rest):
        if is_python(arg):
            return tuple(rest[index:])
        if arg in ("-m", "--module"):
            # torchrun's -m is a flag, so other options may come between it and the module name.
            positions = (position for position in range(index + 1, len(rest)) if not rest[position].startswith("-"))
            start = next(positions, None)
            return ("python", "-m", *rest[start:]) if start is not None else ()
        if arg.endswith(".py") and not arg.startswith("-"):
            return ("python", *rest[index:])
    return ()


def check_launcher(replica: ReplicaSpec) -> None:
    """Raises UsageError if every rank would run a launcher, which would start N trainings on the same GPUs. The hint
    contains the corrected command."""
    command = tuple(replica.command)
    name = detect_launcher(command)
    allowed = replica.ranks_per_host == 1 and (replica.hosts == 1 or name in PER_NODE_LAUNCHERS)
    if not name or allowed:
        return
    program = " ".join(strip_launcher(command)) or "python train.py"
    alternative = ", or keep the launcher with --ranks-per-node 1" if name in PER_NODE_LAUNCHERS else ""
    raise UsageError(
        f"slurm-ft starts the {replica.ranks} ranks of a replica itself, so each rank would run its own `{name}`",
        f"write `-- {program}`{alternative}",
    )
