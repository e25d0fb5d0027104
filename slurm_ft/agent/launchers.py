from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from slurm_ft.core.spec import ReplicaSpec
from slurm_ft.errors import UsageError
from slurm_ft.rank_command import is_python, program_index

PER_NODE_LAUNCHERS = frozenset({"torchrun", "accelerate", "deepspeed", "composer"})
"""These start the processes of their own host: one on each host is as it should be."""

MULTI_NODE_LAUNCHERS = frozenset({"srun", "mpirun", "mpiexec", "orterun"})

LAUNCHER_MODULES = {
    "torch.distributed.run": "torchrun",
    "torch.distributed.launch": "torchrun",
    "accelerate.commands.launch": "accelerate",
    "deepspeed.launcher.runner": "deepspeed",
    "composer.cli.launcher": "composer",
}


def detect_launcher(command: Sequence[str]) -> str:
    """The launcher that this command is, by the name that it is known by; '' for any other program."""
    name = Path(command[0]).name if command else ""
    if name == "accelerate" and command[1:2] != ("launch",):
        return ""
    if is_python(name):
        index = program_index(command) or len(command)
        flag, *module = command[index : index + 2] or ("",)
        return LAUNCHER_MODULES.get(module[0], "") if flag == "-m" and module else ""
    return name if name in PER_NODE_LAUNCHERS | MULTI_NODE_LAUNCHERS else ""


def strip_launcher(command: Sequence[str]) -> tuple[str, ...]:
    """The program that a launcher would start, as a command of its own; () where it cannot be told from the options."""
    rest = command[1:]
    if is_python(command[0]):
        rest = command[2 + command.index("-m") :]
    for index, word in enumerate(rest):
        if is_python(word):
            return tuple(rest[index:])
        if word in ("-m", "--module"):
            # torchrun's is a flag, and more of its options may stand between it and the name.
            names = (at for at in range(index + 1, len(rest)) if not rest[at].startswith("-"))
            start = next(names, None)
            return ("python", "-m", *rest[start:]) if start is not None else ()
        if word.endswith(".py") and not word.startswith("-"):
            return ("python", *rest[index:])
    return ()


def check_launcher(replica: ReplicaSpec) -> None:
    """Raises UsageError, with the corrected command, for a launcher that each rank would start: N x N processes, as N
    trainings on the same GPUs."""
    command = tuple(replica.command)
    name = detect_launcher(command)
    alone = replica.ranks_per_host == 1 and (replica.hosts == 1 or name in PER_NODE_LAUNCHERS)
    if not name or alone:
        return
    program = " ".join(strip_launcher(command)) or "python train.py"
    kept = ", or keep it with --ranks-per-node 1" if name in PER_NODE_LAUNCHERS else ""
    raise UsageError(
        f"slurm-ft starts the {replica.ranks} ranks of a replica, and each would be a `{name}` of its own",
        f"write `-- {program}`{kept}",
    )
