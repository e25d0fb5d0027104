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
from slurm_ft.util import lookup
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
    if _is_this_python(command):
        problems += _syntax_error(command, is_certain=False)
    return _verdict(problems, may_refuse=True)


def check_before_queue(command: Sequence[str], surroundings: ScriptSurroundings, may_refuse: bool) -> list[str]:
    """Checks the program of a job. Returns warnings. With `may_refuse`, raises UsageError if it cannot start."""
    script = script_of(command)
    if not command or EXPANSION.search(command[0]):
        return []
    if surroundings.directory is None:
        return []
    problems: list[Problem] = []
    with contextlib.chdir(surroundings.directory):
        if surroundings.has_same_environment and not _may_be_created(command[0], surroundings):
            problems += _executable_problems(command, surroundings)
        if script and not _may_be_created(script, surroundings) and not EXPANSION.search(script):
            problems += _script_problems(command, script, surroundings)
        advice = wrappers.cleared_environment_advice(command, {})
    found = _verdict(problems, may_refuse)
    if advice:
        found.append(advice)
    return found


def _may_be_created(path: str, surroundings: ScriptSurroundings) -> bool:
    return Path(path).name in surroundings.mentioned


def _executable_problems(command: Sequence[str], surroundings: ScriptSurroundings) -> list[Problem]:
    # Compute nodes may have programs that a login node lacks, but a job script is read here.
    is_missing_job_script = command[0].endswith(JOB_SCRIPT_SUFFIXES) and not os.path.exists(command[0])
    if is_missing_job_script and not shutil.which(command[0]):
        hint = f"paths are relative to {Path.cwd()}"
        return [Problem(f"there is no job script `{command[0]}`", hint, surroundings.has_same_files)]
    return [problem._replace(is_certain=False) for problem in _missing_executable(command)]


def _script_problems(command: Sequence[str], script: str, surroundings: ScriptSurroundings) -> list[Problem]:
    # Outside the working directory, compute nodes may have other file systems.
    is_same_file = surroundings.has_same_files and Path(os.path.abspath(script)).is_relative_to(Path.cwd())
    has_same_grammar = surroundings.has_same_environment and _is_this_python(command)
    return [*_missing_script(command, is_same_file), *_syntax_error(command, is_same_file and has_same_grammar)]


def check_dashes(arguments: Iterable[str], origin: str) -> None:
    """Raises UsageError for an option that was pasted from formatted text, and would pass for the program."""
    dash = re.compile(rf"^-?[{DASHES}]+-?(?=\w|$)")  # on its own, it stands for the `--` before the program
    for argument in filter(dash.match, arguments):
        corrected = dash.sub("--", argument)
        raise UsageError(f"{origin}: `{argument}` has a typographic dash", f"write `{corrected}`, with two hyphens")


def check_image(image: str) -> None:
    """Raises UsageError if `image` looks like a path but does not exist."""
    if re.match(r"[./~]|.*\.(sif|sqsh|img)$", image) and not lookup.exists(Path(image)):
        raise UsageError(f"there is no image `{image}`", "use an existing file or a URI such as docker://NAME")


def _verdict(problems: Sequence[Problem], may_refuse: bool) -> list[str]:
    """Returns the problems as warnings. With `may_refuse`, raises UsageError for one that is certain."""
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
    elif shutil.which(name) is None:
        is_python_file = name.endswith(".py") and os.path.isfile(name)
        hint = f"write `python {name}`" if is_python_file else "check its spelling, the PATH and loaded modules"
        yield Problem(f"there is no program `{name}` here", hint, True)


def script_of(command: Sequence[str]) -> str | None:
    """Returns the file that Python, a launcher or a shell is to run, if any."""
    if command and detect_launcher(command):
        if "--no-python" in command or "--no_python" in command:
            return None
        command = strip_launcher(command)
    if not command:
        return None
    if not is_python(command[0]):
        return _shell_script_of(command)
    index = program_index(command)
    if index is None or command[index].startswith("-"):
        return None
    return command[index]


def _shell_script_of(command: Sequence[str]) -> str | None:
    """Returns the `.sh` file that is passed to a shell, unless that finds it on the PATH."""
    script = wrappers.called_script(command)
    if script is None or script == command[0]:
        return None
    return script if script.endswith(".sh") and not shutil.which(script) else None


def _missing_script(command: Sequence[str], is_certain: bool) -> Iterator[Problem]:
    script = script_of(command)
    if script and not os.path.exists(script):
        yield Problem(f"there is no script `{script}`", f"paths are relative to {Path.cwd()}", is_certain)


def _is_this_python(command: Sequence[str]) -> bool:
    """Returns whether the command's interpreter is known to have this one's grammar."""
    found = shutil.which(command[0]) if is_python(command[0]) else None
    return found is not None and os.path.realpath(found) == os.path.realpath(sys.executable)


def _syntax_error(command: Sequence[str], is_certain: bool) -> Iterator[Problem]:
    path = script_of(command)
    if path is None:
        return
    script = Path(path)
    try:
        if script.suffix == ".py" and lookup.is_file(script) and script.stat().st_size <= MAX_SOURCE_BYTES:
            with warnings.catch_warnings(action="ignore"):  # those belong in the program's own log
                compile(script.read_bytes(), str(script), "exec", dont_inherit=True)
    except SyntaxError as error:
        version = f"{sys.version_info.major}.{sys.version_info.minor}"
        hint = "correct it" if is_certain else f"as read by Python {version}"
        yield Problem(f"{script}, line {error.lineno or 1}, has a syntax error: {error.msg}", hint, is_certain)
    except (OSError, ValueError, RecursionError, MemoryError):
        return
