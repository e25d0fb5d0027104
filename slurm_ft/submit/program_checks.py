"""Checks that a run's program can start: in its job, and as far as possible before the queue.

What only the job can know is no reason to refuse. So a problem is an error only if it is certain, and else a warning.

A problem is not certain if the job could still put it right: after a `git pull` in its script, with a dependency, or
for a path outside the working directory. `--dry-run` only warns about the program.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import re
import shutil
import sys
import warnings
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from slurm_ft.agent.launchers import strip_launcher
from slurm_ft.core.spec import ReplicaSpec
from slurm_ft.errors import UsageError
from slurm_ft.node.rank_command import detect_launcher, expand_titan, is_python, program_index
from slurm_ft.submit.scripts import wrappers
from slurm_ft.submit.scripts.prologue import ScriptSurroundings
from slurm_ft.submit.scripts.script import DASHES
from slurm_ft.util.installation import install_hint

MAX_SOURCE_BYTES = 4 << 20
JOB_SCRIPT_SUFFIXES = (".sbatch", ".slurm")
EXPANSION = re.compile(r"[$`*?~{]")


class Problem(NamedTuple):
    message: str
    hint: str
    is_certain: bool


def check_here(replica: ReplicaSpec) -> list[str]:
    """Checks a program that starts in this process's surroundings. Returns warnings, and raises UsageError."""
    if replica.image:
        check_image(replica.image)
        return []
    command = replica.command
    problems = list(_missing_executable(command))
    # A launcher may have another directory, and a rank's own traceback says more about a syntax error.
    problems += _missing_script(command, is_certain=not detect_launcher(command))
    problems += _syntax_error(command, is_certain=False) if _is_this_python(command) else ()
    return _verdict(problems, may_refuse=True)


def check_before_queue(command: Sequence[str], surroundings: ScriptSurroundings, may_refuse: bool) -> list[str]:
    """Checks the program of a job. Returns warnings. With `may_refuse`, raises UsageError if it cannot start."""
    script = script_of(command)
    may_be_created = Path(script).name in surroundings.mentioned
    if surroundings.directory is None or not command or EXPANSION.search(command[0]):
        return []
    problems = []
    with contextlib.chdir(surroundings.directory):
        if surroundings.has_same_environment and Path(command[0]).name not in surroundings.mentioned:
            # Compute nodes may have programs that a login node lacks, but a job script is read here.
            is_missing_job_script = command[0].endswith(JOB_SCRIPT_SUFFIXES) and not os.path.exists(command[0])
            if is_missing_job_script and not shutil.which(command[0]):
                hint = f"paths are relative to {Path.cwd()}"
                problems.append(Problem(f"there is no job script `{command[0]}`", hint, surroundings.has_same_files))
            else:
                problems += [problem._replace(is_certain=False) for problem in _missing_executable(command)]
        if script and not may_be_created and not EXPANSION.search(script):
            # Outside its directory, they may also have other file systems.
            is_known = surroundings.has_same_files and Path(os.path.abspath(script)).is_relative_to(Path.cwd())
            problems += _missing_script(command, is_known)
            problems += _syntax_error(
                command, is_known and surroundings.has_same_environment and _is_this_python(command)
            )
        advice = wrappers.cleared_environment_advice(command, {})
    return _verdict(problems, may_refuse) + ([advice] if advice else [])


def check_dashes(arguments: Iterable[str], origin: str) -> None:
    """Raises UsageError for an option that was pasted from formatted text, and would pass for the program."""
    dash = re.compile(rf"^-?[{DASHES}]+-?(?=\w|$)")  # on its own, it stands for the `--` before the program
    for argument in filter(dash.match, arguments):
        corrected = dash.sub("--", argument)
        raise UsageError(f"{origin}: `{argument}` has a typographic dash", f"write `{corrected}`, with two hyphens")


def check_image(image: str) -> None:
    """Raises UsageError if `image` looks like a path but does not exist."""
    if re.match(r"[./~]|.*\.(sif|sqsh|img)$", image) and not Path(image).exists():
        raise UsageError(f"there is no image `{image}`", "use an existing file or a URI such as docker://NAME")


def _verdict(problems: Sequence[Problem], may_refuse: bool) -> list[str]:
    for problem in problems:
        if problem.is_certain and may_refuse:
            raise UsageError(problem.message, problem.hint)
    return [f"{problem.message} ({problem.hint})" for problem in problems]


def missing_titan() -> tuple[str, str]:
    """Returns the message and the hint for a Python without torchtitan."""
    return "`titan` needs torchtitan, which is not installed", install_hint("torchtitan")


def _missing_executable(command: Sequence[str]) -> Iterator[Problem]:
    name = expand_titan(command, sys.executable)[0]
    if command[0] == "titan" and importlib.util.find_spec("torchtitan") is None:
        yield Problem(*missing_titan(), True)
    elif shutil.which(name) is None and name.endswith(".py") and os.path.isfile(name):
        yield Problem(f"there is no program `{name}` here", f"write `python {name}`", True)
    elif shutil.which(name) is None:
        yield Problem(f"there is no program `{name}` here", "check its spelling, the PATH and loaded modules", True)


def script_of(command: Sequence[str]) -> str:
    """Returns the file that Python, a launcher or a shell is to run, or ''."""
    if command and detect_launcher(command):
        command = () if {"--no-python", "--no_python"} & set(command) else strip_launcher(command)
    if not command:
        return ""
    if not is_python(command[0]):
        script = wrappers.called_script(command)
        return script if script != command[0] and script.endswith(".sh") and not shutil.which(script) else ""
    index = program_index(command)
    return "" if index is None or command[index].startswith("-") else command[index]


def _missing_script(command: Sequence[str], is_certain: bool) -> Iterator[Problem]:
    script = script_of(command)
    if script and not os.path.exists(script):
        yield Problem(f"there is no script `{script}`", f"paths are relative to {Path.cwd()}", is_certain)


def _is_this_python(command: Sequence[str]) -> bool:
    """Returns whether the command's interpreter is known to have this one's grammar."""
    found = shutil.which(command[0]) if is_python(command[0]) else None
    return found is not None and os.path.realpath(found) == os.path.realpath(sys.executable)


def _syntax_error(command: Sequence[str], is_certain: bool) -> Iterator[Problem]:
    script = Path(script_of(command))
    try:
        if script.suffix == ".py" and script.is_file() and script.stat().st_size <= MAX_SOURCE_BYTES:
            with warnings.catch_warnings(action="ignore"):  # those belong in the program's own log
                compile(script.read_bytes(), str(script), "exec", dont_inherit=True)
    except SyntaxError as error:
        version = f"{sys.version_info.major}.{sys.version_info.minor}"
        hint = "correct it" if is_certain else f"as read by Python {version}"
        yield Problem(f"{script}, line {error.lineno or 1}, has a syntax error: {error.msg}", hint, is_certain)
    except (OSError, ValueError, RecursionError, MemoryError):
        return
