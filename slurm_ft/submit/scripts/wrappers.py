"""Looks through `bash -c`, shell scripts and prefixes such as `uv run` for the programs that a command starts.

The result only selects defaults and hints. The launcher's options are interpreted at run time, by the launcher.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePath
from typing import NamedTuple

from slurm_ft.node.rank_command import SUPPORTED_LAUNCHERS, detect_launcher, is_python
from slurm_ft.slurm import srun_syntax
from slurm_ft.slurm.sbatch_syntax import names
from slurm_ft.submit.scripts import shell
from slurm_ft.util import lookup

WRAPPERS = names(
    "apptainer singularity podman podman-hpc docker enroot shifter uv poetry pixi pipenv pdm conda mamba micromamba "
    "env time timeout nohup numactl taskset nice stdbuf nsys ncu rocprof"
)
"""Programs that run a command from their arguments."""
NEED_SUBCOMMAND = names("uv poetry pixi pipenv pdm conda mamba micromamba")
CLEARING_OPTION = re.compile(r"--(cleanenv|containall|compat)|-[ciepfuw]*[eC][Cciepfuw]*")
SOURCES = ("source", ".")
MAX_DEPTH = 4
MAX_SCRIPT_BYTES = 1 << 18


class Program(NamedTuple):
    """A program's arguments. It is `conditional` if a script runs it only in a branch or a function.

    `cleared_by` is the option with which a container starts it without the job's environment, if any.
    """

    argv: tuple[str, ...]
    conditional: bool = False
    cleared_by: str | None = None


def called_script(argv: Sequence[str]) -> str | None:
    """Returns the path of the shell script that the command runs or sources, if any."""
    program = argv[0]
    if _is_shell(program) or program in SOURCES:
        operands = [arg for arg in argv[1:] if not _is_shell_option(arg)]
        if not operands or _inline_script(argv) is not None:
            return None
        return operands[0]
    if program.endswith((".sh", ".bash", ".sbatch", ".slurm")):
        return program
    if "/" in program and _has_shell_shebang(program):
        return program
    return None


def _is_shell(program: str) -> bool:
    return PurePath(program).name in shell.SHELLS


def _is_shell_option(arg: str) -> bool:
    return arg.startswith("-") or arg == "pipefail"  # as in `-o pipefail`


def _has_shell_shebang(path: str) -> bool:
    text = read_script(path)
    return text is not None and re.match(r"#!.*\b(ba)?sh\b", text) is not None


def read_called_script(argv: Sequence[str]) -> str | None:
    """Returns the text of the command's `called_script`, if it has one that can be read."""
    path = called_script(argv)
    return read_script(path) if path else None


def read_script(path: str) -> str | None:
    """Returns the text of a file, or None if it cannot be read or is too large for a script."""
    try:
        fits = lookup.is_file(Path(path)) and Path(path).stat().st_size <= MAX_SCRIPT_BYTES
        return Path(path).read_text(errors="replace") if fits else None
    except (OSError, ValueError):
        return None


def _inline_script(argv: Sequence[str]) -> str | None:
    """Returns STRING in `bash -c STRING`."""
    if not _is_shell(argv[0]):
        return None
    for index, arg in enumerate(argv[1:-1], start=1):
        if re.fullmatch(r"-[a-z]*c[a-z]*", arg):
            return argv[index + 1]
        if not _is_shell_option(arg):
            break
    return None


def programs(argv: Sequence[str], variables: Mapping[str, str], depth: int = 0) -> Iterator[Program]:
    """Yields the innermost programs of a command. A wrapper whose program is unknown counts as one."""
    if not argv or depth > MAX_DEPTH:
        return
    if PurePath(argv[0]).name == "srun":
        _, wrapped = srun_syntax.split(argv[1:], unexpanded=True)
        yield from programs(wrapped, variables, depth)
        return
    start = _start_of_wrapped(argv)
    if start is not None:
        option = _clearing_option(argv[:start])
        for program in programs(argv[start:], variables, depth):
            yield program._replace(cleared_by=option or program.cleared_by)
        return
    text = _shell_code(argv)
    if text is None:
        yield Program(tuple(argv))
    else:
        yield from _programs_in_script(argv, text, variables, depth)


def _start_of_wrapped(argv: Sequence[str]) -> int | None:
    """Returns the index at which a wrapper's own command begins, or None if it is no wrapper or that is unknown."""
    name = PurePath(argv[0]).name
    lacks_subcommand = name in NEED_SUBCOMMAND and "run" not in argv
    if name not in WRAPPERS or lacks_subcommand:
        return None
    for index in range(1, len(argv)):
        rest = argv[index:]
        if _is_python_or_launcher(rest) or _inline_script(rest) or called_script(rest):
            return index
    return None


def _is_python_or_launcher(argv: Sequence[str]) -> bool:
    return is_python(argv[0]) or bool(detect_launcher(argv))


def _shell_code(argv: Sequence[str]) -> str | None:
    """Returns the shell code that a command runs, from its arguments or from a file, if any."""
    if _is_python_or_launcher(argv):  # pyenv and conda may install these as shell scripts
        return None
    return _inline_script(argv) or read_called_script(argv)


def _programs_in_script(argv: Sequence[str], text: str, variables: Mapping[str, str], depth: int) -> Iterator[Program]:
    """Yields the programs of the shell code `text`, which the command `argv` runs."""
    path = called_script(argv)
    passed = argv[argv.index(path) + 1 :] if path else ()
    for command in shell.commands(text, variables):
        expanded: list[str] = []
        for arg in command.argv:
            expanded += passed if arg == "$@" else [arg]
        for program in programs(expanded, command.variables, depth + 1):
            yield program._replace(conditional=program.conditional or command.conditional)


def _clearing_option(wrapper: Sequence[str]) -> str | None:
    """Returns the option with which Apptainer drops the environment, if any. Other wrappers may precede it."""
    in_apptainer = False
    for word in wrapper:
        if PurePath(word).name in ("apptainer", "singularity"):
            in_apptainer = True
        if in_apptainer and CLEARING_OPTION.fullmatch(word):
            return word
    return None


def cleared_environment_advice(argv: Sequence[str], variables: Mapping[str, str]) -> str | None:
    """Returns advice if the command's own container hides slurm-ft from the program."""
    for program in programs(argv, variables):
        if program.cleared_by:
            return (
                f"with `{program.cleared_by}`, the container drops slurm-ft's variables, so the training would be "
                "unprotected: remove that option, or let `slurm-ft run --image` start the container"
            )
    return None


def find_launcher(argv: Sequence[str], variables: Mapping[str, str]) -> tuple[str, ...]:
    """Returns the arguments of the supported launcher that the command runs, or ().

    A launcher in a branch does not count if the script may run its Python program directly instead.
    """
    found = list(programs(argv, variables))
    has_alternative = any(_may_run_python_directly(program.argv) for program in found)
    for program in found:
        is_uncertain = program.conditional and has_alternative
        if not is_uncertain and detect_launcher(program.argv) in SUPPORTED_LAUNCHERS:
            return program.argv
    return ()


def _may_run_python_directly(argv: Sequence[str]) -> bool:
    if detect_launcher(argv):
        return False
    if is_python(argv[0]) and "-c" not in argv[:3]:
        return True
    return argv[0].startswith("$") or argv[0].endswith(".py")


def requested_nodes(launcher: Sequence[str]) -> int | None:
    """Returns the largest node count that a launcher's options allow, or None if a variable or a file sets it."""
    end = next((index for index, arg in enumerate(launcher) if arg.endswith(".py")), len(launcher))
    options = " ".join(launcher[:end])
    if values := re.findall(r" --(?:nnodes?|num[-_]machines|num_nodes)[ =](?:\S*:)?(\S+)", options):
        return int(values[-1]) if values[-1].isdecimal() else None
    if detect_launcher(launcher) == "accelerate":
        home = os.path.expanduser(os.environ.get("HF_HOME", "~/.cache/huggingface"))
        config = re.search(r" --config[-_]file[ =](\S+)", options)
        text = read_script(config[1] if config else f"{home}/accelerate/default_config.yaml")
        if machines := re.search(r"""num_machines["']?: *(\d+)""", text or ""):
            return int(machines[1])
        if config and text is None:
            return None
    return None if re.search(r" (--hostfile|-H)\b|(^| )[^- ]\S* \$", options) else 1
