"""Looks through `bash -c`, shell scripts and prefixes such as `uv run` for the programs that a command starts.

The result only selects defaults and hints. The launcher's options are interpreted at run time, by the launcher.
"""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePath
from typing import NamedTuple

from slurm_ft.node.rank_command import SUPPORTED_LAUNCHERS, detect_launcher, is_python
from slurm_ft.slurm import srun_syntax
from slurm_ft.slurm.sbatch_syntax import names
from slurm_ft.submit.scripts import shell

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

    `cleared_by` is the option with which a container starts it without the job's environment, or ''.
    """

    argv: tuple[str, ...]
    conditional: bool = False
    cleared_by: str = ""


def called_script(argv: Sequence[str]) -> str:
    """Returns the path of the shell script that the command runs or sources, or ''."""
    if PurePath(argv[0]).name in shell.SHELLS or argv[0] in SOURCES:
        operands = [arg for arg in argv[1:] if not arg.startswith("-") and arg != "pipefail"]
        return operands[0] if operands and _inline_script(argv) is None else ""
    if argv[0].endswith((".sh", ".bash", ".sbatch", ".slurm")):
        return argv[0]
    return argv[0] if "/" in argv[0] and re.match(r"#!.*\b(ba)?sh\b", read_script(argv[0]) or "") else ""


def read_script(path: str) -> str | None:
    try:
        fits = Path(path).is_file() and Path(path).stat().st_size <= MAX_SCRIPT_BYTES
        return Path(path).read_text(errors="replace") if fits else None
    except (OSError, ValueError):
        return None


def _inline_script(argv: Sequence[str]) -> str | None:
    """Returns STRING in `bash -c STRING`."""
    for index, arg in enumerate(argv[1:-1] if PurePath(argv[0]).name in shell.SHELLS else (), 1):
        if re.fullmatch(r"-[a-z]*c[a-z]*", arg):
            return argv[index + 1]
        if not arg.startswith("-") and arg != "pipefail":
            break
    return None


def programs(argv: Sequence[str], variables: Mapping[str, str], depth: int = 0) -> Iterator[Program]:
    """Yields the innermost programs of a command. A wrapper whose program is unknown counts as one."""
    if not argv or depth > MAX_DEPTH:
        return
    name = PurePath(argv[0]).name
    if name == "srun":
        yield from programs(srun_syntax.split(argv[1:], unexpanded=True)[1], variables, depth)
        return
    if name in WRAPPERS and (name not in NEED_SUBCOMMAND or "run" in argv):
        for rest in (argv[index:] for index in range(1, len(argv))):
            if is_python(rest[0]) or detect_launcher(rest) or _inline_script(rest) or called_script(rest):
                option = _clearing_option(argv[: len(argv) - len(rest)])
                for program in programs(rest, variables, depth):
                    yield program._replace(cleared_by=option or program.cleared_by)
                return
    direct = is_python(name) or detect_launcher(argv)  # pyenv and conda may install these as shell scripts
    text = None if direct else _inline_script(argv) or read_script(called_script(argv))
    if text is None:
        yield Program(tuple(argv))
        return
    path = called_script(argv)
    passed = argv[argv.index(path) + 1 :] if path else ()
    for command in shell.commands(text, variables):
        expanded = [item for arg in command.argv for item in (passed if arg == "$@" else [arg])]
        for program in programs(expanded, command.variables, depth + 1):
            yield program._replace(conditional=program.conditional or command.conditional)


def _clearing_option(wrapper: Sequence[str]) -> str:
    """Returns the option with which Apptainer drops the environment, or ''. Other wrappers may precede it."""
    apptainer = itertools.dropwhile(lambda word: PurePath(word).name not in ("apptainer", "singularity"), wrapper)
    return next((word for word in apptainer if CLEARING_OPTION.fullmatch(word)), "")


def cleared_environment_advice(argv: Sequence[str], variables: Mapping[str, str]) -> str:
    """Returns advice if the command's own container hides slurm-ft from the program, or ''."""
    for program in programs(argv, variables):
        if program.cleared_by:
            return (
                f"with `{program.cleared_by}`, the container drops slurm-ft's variables, so the training would be "
                "unprotected: remove that option, or let `slurm-ft run --image` start the container"
            )
    return ""


def find_launcher(argv: Sequence[str], variables: Mapping[str, str]) -> tuple[str, ...]:
    """Returns the arguments of the supported launcher that the command runs, or ().

    A launcher in a branch does not count if the script may run its Python program directly instead.
    """
    found = list(programs(argv, variables))
    others = [item.argv for item in found if not detect_launcher(item.argv)]
    has_alternative = any(
        (is_python(args[0]) and "-c" not in args[:3]) or args[0].startswith("$") or args[0].endswith(".py")
        for args in others
    )
    certain = (item.argv for item in found if not (item.conditional and has_alternative))
    return next((args for args in certain if detect_launcher(args) in SUPPORTED_LAUNCHERS), ())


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
