"""Works out how much of a job's surroundings is known before the job, from the commands that precede its run."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from slurm_ft.slurm.sbatch_syntax import names
from slurm_ft.submit.scripts.shell import Command

INERT = names(
    ": cd set echo printf true sleep date hostname pwd ls env printenv mkdir ulimit umask trap nvidia-smi rocm-smi"
)
"""Commands that change neither the program's files nor the PATH."""
QUERIES = INERT | names("scontrol squeue nproc dirname basename realpath which cat expr seq shuf id whoami")
"""The same, for the output of which a command substitution asks."""
SUBSTITUTION = re.compile(r"\$\((?!\()\s*([^\s)]*)|`\s*([^\s`]*)[^`]*`")
ENVIRONMENT_MANAGERS = names("module ml conda mamba micromamba spack")
ACTIVATION = re.compile(r"/(activate|conda\.sh)$")
SEARCH_PATHS = re.compile(r"\b(PATH|PYTHON(PATH|HOME|USERBASE|NOUSERSITE))\b")
COMPUTED_EXPORT = re.compile(r'\bexport\s+"?[$`]')
KNOWN_DIRECTORY = re.compile(r"\$\{?(HOME|SLURM_SUBMIT_DIR)\b\}?")


@dataclass(frozen=True)
class ScriptSurroundings:
    """What the run will find when it starts.

    Attributes:
        directory: Its working directory, or None if only the job can know that.
        has_same_files: Whether the files there are those of today.
        has_same_environment: Whether it has the programs and the settings of this process.
        mentioned: The text of the commands before it, which may create a file that they name.
    """

    directory: Path | None
    has_same_files: bool = True
    has_same_environment: bool = True
    mentioned: str = ""


def of_job(options: Mapping[str, str], has_setup: bool = False) -> ScriptSurroundings:
    """Returns the surroundings at the start of a job with these sbatch options."""
    waits_for_others = "dependency" in options
    directory = _existing(Path.cwd() / options.get("chdir", ""))
    has_same_environment = not has_setup and options.get("export", "ALL").upper().startswith("ALL")
    has_same_files = not has_setup and not waits_for_others
    return ScriptSurroundings(directory, has_same_files, has_same_environment)


def of_run(options: Mapping[str, str], earlier: Iterable[Command], run: Command) -> ScriptSurroundings:
    """Returns the surroundings of a script's `run` command, which follows the `earlier` ones."""
    start = of_job(options)
    if not run.argv[0].endswith("slurm-ft"):  # such as `apptainer exec` or `ssh`, which may start it anywhere
        return ScriptSurroundings(None, has_same_files=False, has_same_environment=False)
    commands = list(earlier)
    directory = start.directory
    for command in commands:
        if command.argv[0] in ("cd", "pushd", "popd"):
            directory = _after_cd(directory, command)
    mentioned = re.sub(r"(?<!\S)#.*", "", run.preceding_text) + run.before
    if run.conditional:
        return ScriptSurroundings(directory, has_same_files=False, has_same_environment=False, mentioned=mentioned)
    has_same_files = start.has_same_files and _keeps_files(commands, mentioned)
    has_same_environment = start.has_same_environment and _keeps_environment(commands, mentioned)
    return ScriptSurroundings(directory, has_same_files, has_same_environment, mentioned)


def _keeps_files(commands: Iterable[Command], text: str) -> bool:
    """Returns whether neither these commands nor the substitutions in their `text` can change the program's files."""
    substituted = {found[1] or found[2] for found in SUBSTITUTION.finditer(text)}
    if not substituted <= QUERIES:
        return False
    return not any(map(may_change_files, commands))


def may_change_files(command: Command) -> bool:
    return command.argv[0] not in INERT and not _only_sets_environment(command)


def _only_sets_environment(command: Command) -> bool:
    if command.argv[0] in ("source", "."):
        return ACTIVATION.search(command.argv[-1]) is not None
    return command.argv[0] in ENVIRONMENT_MANAGERS


def _keeps_environment(commands: Iterable[Command], text: str) -> bool:
    """Returns whether neither these commands nor the assignments in their `text` can change programs or settings."""
    if re.search(r"\b(PATH|SLURM_FT_\w+)\+?=", text):
        return False
    return all(command.argv[0] in INERT for command in commands)


def keeps_packages(options: Mapping[str, str], earlier: Iterable[Command], text: str) -> bool:
    """Returns whether this Python is certain to have its packages in a job, after the `earlier` commands of `text`."""
    start = of_job(options)
    has_container = any("container" in name for name in options)
    sets_paths = SEARCH_PATHS.search(f"{text} {options.get('export', '')}") or COMPUTED_EXPORT.search(text)
    if has_container or sets_paths or not start.has_same_environment:
        return False
    directory = start.directory
    for command in earlier:
        if command.argv[0] == "cd":
            directory = _after_cd(directory, command)
        if command.argv[0] not in INERT and not _activates_this_python(directory, command):
            return False
    return True


def _activates_this_python(directory: Path | None, command: Command) -> bool:
    if command.argv[0] not in ("source", ".") or directory is None:
        return False
    script = directory / _expanded(command.argv[-1])
    return os.path.realpath(script) == os.path.realpath(Path(sys.prefix, "bin", "activate"))


def _expanded(path: str) -> str:
    known = {"HOME": str(Path.home()), "SLURM_SUBMIT_DIR": str(Path.cwd())}
    return os.path.expanduser(KNOWN_DIRECTORY.sub(lambda variable: known[variable[1]], path))


def _after_cd(directory: Path | None, command: Command) -> Path | None:
    """Returns the working directory after a command that changes it. None stands for an unknown one."""
    is_plain_cd = command.argv[0] == "cd" and len(command.argv) == 2
    may_have_no_effect = command.conditional or command.after_operator or command.in_subshell
    if not is_plain_cd or may_have_no_effect:
        return None
    target = _expanded(command.argv[1])
    if "$" in target:
        return None
    if os.path.isabs(target):
        return _existing(Path(target))
    if directory is None:
        return None
    return _existing(directory / target)


def _existing(directory: Path) -> Path | None:
    return directory if os.path.isdir(directory) else None
