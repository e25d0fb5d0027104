"""Turns the user's command into the argv of a rank.

titan ARGS            runs the torchtitan adapter, `python -m slurm_ft.train.titan ARGS`
python ... x.py       runs in the same interpreter, wrapped in train/bootstrap.py
anything else         runs unchanged, with a hook (agent/hook) that attaches to its Python processes and launchers

This module needs only the standard library.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

PACKAGE = Path(__file__).parents[1]
BOOTSTRAP = str(PACKAGE / "train" / "bootstrap.py")
ZYGOTE = str(PACKAGE / "agent" / "zygote" / "server.py")
HOOK_DIR = str(PACKAGE / "agent" / "hook")
BASH_HOOK = f"{HOOK_DIR}/bash_env.sh"
WRAPPED = "--wrapped"
"""Tells the bootstrap that its process may be a helper and not the rank."""
IMAGE_PYTHON = "python3"
"""The interpreter in a container, unless the command names another."""

MESH_WORKER = ("-m", "slurm_ft.mesh.rank_worker")
"""Python's arguments in a rank of a training mesh. The modules to preload follow."""
RELAY_SUFFIX = "-mesh"
"""Turns the name of an agent's socket into that of the mesh's relay."""

SUPPORTED_LAUNCHERS = frozenset({"torchrun", "accelerate", "deepspeed"})
PER_NODE_LAUNCHERS = SUPPORTED_LAUNCHERS | {"composer"}
"""Launchers that start only local processes, so running one on each node is valid."""
MULTI_NODE_LAUNCHERS = frozenset({"srun", "mpirun", "mpiexec", "orterun"})

LAUNCHER_MODULES = {
    "torch.distributed.run": "torchrun",
    "torch.distributed.launch": "torchrun",
    "accelerate.commands.launch": "accelerate",
    "deepspeed.launcher.runner": "deepspeed",
    "composer.cli.launcher": "composer",
}

_HOOK_VARIABLES = ("SLURM_FT_TASK", "SLURM_FT_ATTACH", "SLURM_FT_PORT_TAKEN")
_PYTHON = re.compile(r"python(3(\.\d+)?)?t?")
_FLAGS_WITH_VALUE = frozenset("WX")
_PROGRAM_FLAGS = frozenset("cm")


def expand_titan(command: Sequence[str], python: str) -> tuple[str, ...]:
    """Returns the command with a leading `titan` replaced by `python -m slurm_ft.train.titan`."""
    if command and command[0] == "titan":
        return (python, "-m", "slurm_ft.train.titan", *command[1:])
    return tuple(command)


def is_mesh_worker(command: Sequence[str]) -> bool:
    return tuple(command[1:3]) == MESH_WORKER


def is_python(program: str) -> bool:
    return _PYTHON.fullmatch(Path(program).name) is not None


def program_index(command: Sequence[str]) -> int | None:
    """Returns the index of `-c`, `-m` or the script in a Python command line.

    Returns None if there is no program, as in `python --version`, or if it is read from stdin. The argument at the
    index may be combined, as in `-um` or `-mpkg`; `split_program_flag` separates it.
    """
    index = 1
    while index < len(command):
        arg = command[index]
        if arg == "-" or arg.startswith("--"):
            return None
        if not arg.startswith("-"):
            return index
        for position, letter in enumerate(arg[1:], 1):
            if letter in _PROGRAM_FLAGS:
                return index
            if letter in _FLAGS_WITH_VALUE:
                if position == len(arg) - 1:  # the value is the next argument
                    index += 1
                break
        index += 1
    return None


def split_program_flag(command: Sequence[str]) -> tuple[str, ...]:
    """Makes Python's `-m` or `-c` a separate argument: `python -umpkg` becomes `python -u -m pkg`."""
    if not command or not is_python(command[0]):
        return tuple(command)
    index = program_index(command)
    if index is None:
        return tuple(command)
    match = re.fullmatch(r"-([^cm]*)([cm])(.*)", command[index], re.DOTALL)
    if match is None:
        return tuple(command)
    flags, letter, value = match.groups()
    separated = [f"-{flags}"] if flags else []
    separated.append(f"-{letter}")
    if value:
        separated.append(value)
    return (*command[:index], *separated, *command[index + 1 :])


def detect_launcher(command: Sequence[str]) -> str:
    """Returns the name of the launcher that the command runs, or '' if it runs another program."""
    name = Path(command[0]).name if command else ""
    if is_python(name):
        return _launcher_in_python(command)
    if name == "accelerate" and list(command[1:2]) != ["launch"]:
        return ""
    name = {"accelerate-launch": "accelerate", "ds": "deepspeed"}.get(name, name)
    return name if name in PER_NODE_LAUNCHERS | MULTI_NODE_LAUNCHERS else ""


def _launcher_in_python(command: Sequence[str]) -> str:
    """Like `detect_launcher`, for the script or module of a Python command line."""
    command = split_program_flag(command)
    index = program_index(command)
    program = () if index is None else command[index:]
    if program[:1] != ("-m",):
        return detect_launcher(program)  # as in `python /env/bin/torchrun`
    module = program[1] if len(program) > 1 else ""
    if module == "accelerate.commands.accelerate_cli":
        return detect_launcher(["accelerate", *program[2:]])
    return LAUNCHER_MODULES.get(module, "")


def needs_launcher_hook(command: Sequence[str]) -> bool:
    """Returns whether the command is a launcher, or a program such as a shell that may start one."""
    if command[0] == "titan":
        return False
    return not is_python(command[0]) or detect_launcher(command) in SUPPORTED_LAUNCHERS


def with_launcher_hook(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment with the variables that make Python and bash load the hook."""
    result = {**environ, "PYTHONPATH": ":".join(filter(None, [HOOK_DIR, environ.get("PYTHONPATH")]))}
    if environ.get("SLURM_FT_HOOKS") == "0":  # --no-hooks leaves shells alone
        return result
    if environ.get("BASH_ENV", BASH_HOOK) != BASH_HOOK:
        result["SLURM_FT_BASH_ENV"] = environ["BASH_ENV"]
    return {**result, "BASH_ENV": BASH_HOOK}


def without_launcher_hook(environ: Mapping[str, str]) -> dict[str, str]:
    """Undoes `with_launcher_hook`, keeping what a wrapper script has changed since."""
    result = {name: value for name, value in environ.items() if name not in (*_HOOK_VARIABLES, "PYTHONPATH")}
    if paths := [path for path in environ.get("PYTHONPATH", HOOK_DIR).split(":") if path != HOOK_DIR]:
        result["PYTHONPATH"] = ":".join(paths)
    if result.get("BASH_ENV") == BASH_HOOK:
        del result["BASH_ENV"]
    if "SLURM_FT_BASH_ENV" in result:
        result.setdefault("BASH_ENV", result.pop("SLURM_FT_BASH_ENV"))
    return result


def rank_identity(environ: Mapping[str, str]) -> str:
    """Returns the value of SLURM_FT_ATTACH. A process whose variables give another value is not that rank."""
    return f"{environ.get('RANK')}/{environ.get('WORLD_SIZE')}"


def attached_argv(argv: Sequence[str]) -> tuple[str, ...] | None:
    """Returns the command line that runs a wrapper's Python through the bootstrap, or None if it must run unchanged."""
    command = split_program_flag(argv)
    index = program_index(command)
    if index is None or detect_launcher(command):
        return None
    program = command[index]
    if program in ("-m", "-c"):
        is_valid = index + 1 < len(command)
    else:
        exists = Path(program).is_file() or Path(program).is_dir() or _has_pinned_copy(program)
        is_valid = exists and not program.endswith(".pyc")
    is_own = program.endswith("slurm_ft/train/bootstrap.py")
    if not is_valid or is_worker(command) or is_own:
        return None
    return (*command[:index], BOOTSTRAP, WRAPPED, *command[index:])


def is_worker(argv: Sequence[str]) -> bool:
    """Returns whether multiprocessing has started this Python, as for the workers of a data loader.

    That includes a fork server and its children, which are the default since Python 3.14.
    """
    index = program_index(argv)
    if index is None or argv[index] != "-c" or index + 1 == len(argv):
        return False
    return argv[index + 1].startswith(("from multiprocessing.", "import sys; from multiprocessing.forkserver "))


def _has_pinned_copy(script: str) -> bool:
    """Returns whether a restart can run a script that has been deleted (train/world/pins.py)."""
    root = os.environ.get("SLURM_FT_PINNED")
    if not root:
        return False
    return any(Path(f"{copies}{os.path.abspath(script)}").exists() for copies in Path(root).glob("*/copies"))


def _with_hook_in_env_arguments(command: Sequence[str]) -> tuple[str, ...]:
    """Adds the hook to the path in `env PYTHONPATH=...`, which would otherwise hide it from a launcher."""
    result = list(command)
    in_env = False
    for index, arg in enumerate(command):
        name, equals, value = arg.partition("=")
        if not in_env:
            in_env = Path(arg).name == "env"
        elif name == "PYTHONPATH" and equals and HOOK_DIR not in value.split(":"):
            result[index] = "PYTHONPATH=" + ":".join(filter(None, [HOOK_DIR, value]))
        else:
            is_option_value = command[index - 1] in ("-u", "--unset", "-C", "--chdir")
            in_env = bool(equals) or arg.startswith("-") or is_option_value  # anything else is env's program
    return tuple(result)


def rank_argv(command: Sequence[str], python: str, hooks: bool = True) -> tuple[str, ...]:
    """Returns the argv of a rank. `python` is the interpreter to use for `titan`."""
    command = split_program_flag(expand_titan(command, python))
    if needs_launcher_hook(command):
        return _with_hook_in_env_arguments(command)
    index = program_index(command)
    if index is None or command[index] == BOOTSTRAP or not hooks:
        return tuple(command)
    return (*command[:index], BOOTSTRAP, *command[index:])
