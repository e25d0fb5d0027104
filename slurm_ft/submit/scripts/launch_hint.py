"""Finds the commands that start training in an sbatch script, and shows where to insert `slurm-ft run`.

A hint only inserts a prefix. The command, its options and its redirections stay as they are.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from pathlib import PurePath

from slurm_ft.node.rank_command import SUPPORTED_LAUNCHERS, detect_launcher, is_python
from slurm_ft.slurm import srun_syntax
from slurm_ft.slurm.sbatch_syntax import names
from slurm_ft.submit import srun_options
from slurm_ft.submit.scripts import run_line, shell, wrappers
from slurm_ft.submit.scripts.shell import Command

UTILITIES = names(
    ": . source cd set echo printf true sleep hostname nvidia-smi rocm-smi amd-smi mkdir cp mv rm ln rsync tar unzip "
    "mksquashfs ls cat df free env printenv date kill pkill killall module ulimit pip conda git ray tee grep which"
)
"""Programs that never train."""
MAX_EDITS = 10
TRAINING_NAME = re.compile(r"(?i)train|tune|tuning")
AUXILIARY_NAME = re.compile(r"(?i)prep|tokeniz|download|upload|convert|export|merge|eval|test|check|sync|status")


class TrainingEvidence(IntEnum):
    """Why a command may be the training, from weak to strong."""

    PYTHON = 1
    SRUN = 2
    LAUNCHER = 3


@dataclass(frozen=True)
class CandidateCommand:
    """A command that may start training. `programs` are the argvs of what it runs in the end."""

    command: Command
    evidence: TrainingEvidence
    programs: tuple[tuple[str, ...], ...]

    @property
    def starter(self) -> str:
        """The launcher, srun included, with which the command begins, or ''."""
        return detect_launcher(self.command.argv)

    @property
    def names(self) -> list[str]:
        """The names of its scripts or modules."""
        return [_program_name(argv) for argv in self.programs]

    @property
    def has_training_name(self) -> bool:
        return any(TRAINING_NAME.search(name) for name in self.names)

    @property
    def auxiliary(self) -> bool:
        return all(AUXILIARY_NAME.search(name) for name in self.names)


def _program_name(argv: Sequence[str]) -> str:
    """Returns the name of the command's first script, or else of its last module, or else of its executable."""
    for arg in argv:
        if arg.endswith((".py", ".sh")):
            return PurePath(arg).name
    modules = re.findall(r" -m (\S+)", " ".join(argv))
    return PurePath(modules[-1] if modules else argv[0]).name


def _is_utility(argv: Sequence[str]) -> bool:
    if is_python(argv[0]):
        return bool(re.match(r"(-\w )*(-c|-|-V|--version|-m (pip|venv|torch.utils\S+)|) ", " ".join(argv[1:]) + " "))
    return (PurePath(argv[0]).name or argv[0]) in UTILITIES


def main_program(argv: Sequence[str]) -> Sequence[str]:
    """Returns the script that a shell or a prefix most likely trains with, or else `argv`."""
    if script := wrappers.called_script(argv):
        return [script]
    found = [program.argv for program in wrappers.programs(argv, {}) if _may_be_main(program.argv)]
    return max(found, key=_likelihood_of_training, default=argv)


def _may_be_main(argv: Sequence[str]) -> bool:
    if not is_python(argv[0]) and not detect_launcher(argv):
        return False
    return not _is_utility(argv) and "$" not in _program_name(argv)


def _likelihood_of_training(argv: Sequence[str]) -> tuple[bool, bool]:
    is_auxiliary = AUXILIARY_NAME.search(_program_name(argv)) is not None
    return not is_auxiliary, bool(detect_launcher(argv))


def candidates(text: str) -> list[CandidateCommand]:
    """Returns the commands that may start training without slurm-ft. Scripts that the batch shell calls are skipped."""
    found = map(_as_candidate, shell.commands(text))
    return [candidate for candidate in found if candidate is not None]


def _as_candidate(command: Command) -> CandidateCommand | None:
    if run_line.is_run(command):
        return None
    starter = detect_launcher(command.argv)
    if not starter:
        hides_srun = any(re.search(r"\bsrun\b", arg) for arg in command.argv)  # the prefix belongs directly before srun
        if hides_srun or wrappers.called_script(command.argv):
            return None
    found = [item.argv for item in wrappers.programs(command.argv, command.variables) if not _is_utility(item.argv)]
    if launchers := [argv for argv in found if detect_launcher(argv)]:
        return CandidateCommand(command, TrainingEvidence.LAUNCHER, tuple(launchers))
    if found and starter == "srun":
        return CandidateCommand(command, TrainingEvidence.SRUN, tuple(found))
    if scripts := [argv for argv in found if is_python(argv[0])]:
        return CandidateCommand(command, TrainingEvidence.PYTHON, tuple(scripts))
    return None


def choose(found: Sequence[CandidateCommand]) -> list[CandidateCommand]:
    """Returns the candidates that train, or [] if that is unclear."""
    if all(item.auxiliary for item in found):
        found = [item for item in found if item.evidence > TrainingEvidence.PYTHON]
    else:
        found = [item for item in found if not item.auxiliary]
    best = max((item.evidence for item in found), default=None)
    strongest = [item for item in found if item.evidence is best]
    named = [item for item in found if item.has_training_name]
    if named and not any(item.has_training_name for item in strongest):
        return []
    if len(strongest) > 1 and best is TrainingEvidence.PYTHON:
        return named
    return [item for item in found if item.evidence is best or (item.has_training_name and item.starter)]


def hint(chosen: Sequence[CandidateCommand], text: str, options: Mapping[str, str], may_exec: bool) -> str:
    """Returns how to change the script, whose #SBATCH options are `options`.

    Raises UsageError if an srun option is not supported.
    """
    for item in chosen:
        if item.starter == "srun":
            srun_options.check(*srun_syntax.split(item.command.argv[1:], unexpanded=True))
        if obstacle := _obstacle(item, len(chosen)):
            return obstacle + _idle_nodes(item, options)
    may_exec = may_exec and not any(command.argv[0] == "trap" for command in shell.commands(text))
    edits = []
    for item in chosen[:MAX_EDITS]:
        command = item.command
        prefix = _prefix(item, options)
        if may_exec and command.last and not command.prefixes:
            prefix = f"exec {prefix}"  # so that slurm-ft receives the job's signals itself
        edits.append(
            f"add the prefix in line {command.line}{_idle_nodes(item, options)}:\n"
            f"{command.before}{prefix} {command.source}"
        )
    if len(chosen) > MAX_EDITS:
        edits.append(f"and likewise in {len(chosen) - MAX_EDITS} more commands")
    return "\n".join(edits)


def _obstacle(item: CandidateCommand, count: int) -> str | None:
    """Returns advice if a prefix is not enough. `count` is the number of commands that train."""
    is_one_of_several = item.command.in_loop or count > 1
    if item.command.background and is_one_of_several:
        return (
            "a job has one run at a time: start the nodes of one training with a single srun, or separate trainings "
            "with #SBATCH --array; then submit again"
        )
    if item.command.has_input:
        return (
            "slurm-ft does not pass stdin to the ranks: move the program and its input into a script, start that with "
            "`srun bash node.sh`, and submit again"
        )
    if advice := wrappers.cleared_environment_advice(item.command.argv, item.command.variables):
        return f"{advice}; then submit again"
    for name in map(detect_launcher, item.programs):
        if name and name not in SUPPORTED_LAUNCHERS:
            return (
                f"slurm-ft cannot run {name}: start the program with `srun --ntasks-per-node=GPUS python ...` instead, "
                f"move the options of {name} that you need, and submit again"
            )
    return None


def _uses_one_node(item: CandidateCommand) -> bool:
    if item.starter in ("srun", "mpirun", "mpiexec", "orterun"):
        return False
    return item.evidence is TrainingEvidence.PYTHON or wrappers.requested_nodes(item.programs[0]) == 1


def _idle_nodes(item: CandidateCommand, options: Mapping[str, str]) -> str:
    nodes = options.get("nodes", "1")
    return f" (without srun, the command uses 1 of {nodes} nodes)" if nodes != "1" and _uses_one_node(item) else ""


def _prefix(item: CandidateCommand, options: Mapping[str, str]) -> str:
    if item.starter == "srun":
        return "slurm-ft run --"
    one_node_job = options.get("nodes", options.get("ntasks", "1")) == "1"
    launcher = wrappers.find_launcher(item.command.argv, item.command.variables)
    words = ["slurm-ft run"]
    if not one_node_job:
        words.append("--replicas 1")
    if not launcher:
        words.append("--ranks-per-node 1")
    return " ".join([*words, "--"])
