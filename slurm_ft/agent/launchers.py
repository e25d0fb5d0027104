"""Rejects launchers that cannot run as a rank's command, such as mpirun."""

from __future__ import annotations

from collections.abc import Sequence

from slurm_ft.core.spec import ReplicaSpec
from slurm_ft.errors import UsageError
from slurm_ft.node.rank_command import (
    PER_NODE_LAUNCHERS,
    SUPPORTED_LAUNCHERS,
    detect_launcher,
    is_python,
    split_program_flag,
)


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
    """Raises UsageError if every rank would run an unsupported launcher, which would start N trainings on the same
    GPUs. The hint contains the corrected command."""
    command = tuple(replica.command)
    name = detect_launcher(command)
    allowed = replica.ranks_per_host == 1 and (replica.hosts == 1 or name in PER_NODE_LAUNCHERS)
    if not name or name in SUPPORTED_LAUNCHERS or allowed:
        return
    program = " ".join(strip_launcher(command)) or "python train.py"
    alternative = ", or keep the launcher with --ranks-per-node 1" if name in PER_NODE_LAUNCHERS else ""
    raise UsageError(
        f"slurm-ft starts the {replica.ranks} ranks of a replica itself, so each rank would run its own `{name}`",
        f"write `-- {program}`, which drops the options of {name}{alternative}",
    )
