"""Applies SLURM_FT_LOG_LEVEL to slurm-ft's own processes: the CLI, the head, the controller and the agents."""

from __future__ import annotations

import functools
import logging
import os
import re
import shlex
import sys
from typing import Any

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.util.own_python import own_python

LEVELS = ("debug", "info", "warning", "error")
SLURM_COMMANDS = frozenset({"sacct", "salloc", "sbatch", "sbcast", "scancel", "scontrol", "sinfo", "squeue", "srun"})

log = logging.getLogger("slurm_ft")


def configure(role: str) -> None:
    """Sets this process's log level from the environment. Does nothing if the variable is unset.

    `role` names the process in the first debug message. Raises UsageError for an unknown level.
    """
    level = os.environ.get(env.LOG_LEVEL, "")
    if not level:
        return
    if level.lower() not in LEVELS:
        raise UsageError(f"invalid ${env.LOG_LEVEL} `{level}`", f"use one of {', '.join(LEVELS)}")
    log.setLevel(level.upper())
    if not log.hasHandlers():
        handler = logging.StreamHandler()
        handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s:%(name)s:%(message)s"))
        log.addHandler(handler)
    if log.isEnabledFor(logging.DEBUG):
        _log_subprocesses()
        log.debug("%s started: pid %d on %s, %s", role, os.getpid(), os.uname().nodename, sys.executable)


@functools.cache
def _log_subprocesses() -> None:
    """Logs every subprocess from now on. An audit hook also sees those that asyncio and submitit start."""

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "subprocess.Popen":
            log.debug("running %s", _describe([os.fsdecode(argument) for argument in arguments[1]]))

    sys.addaudithook(hook)


def _describe(argv: list[str]) -> str:
    """Returns a command line for the log, without exported values and the arguments of programs other than Slurm's.

    Both may contain tokens.
    """
    if os.path.basename(argv[0]) not in SLURM_COMMANDS:
        own = own_python(argv[0])
        arguments = argv[len(own) :] if argv[: len(own)] == own else argv[1:]
        module = arguments[:2] if arguments[:1] == ["-m"] else []
        return shlex.join([argv[0], *module])
    return shlex.join(re.sub(r"\b([A-Z][A-Z0-9_]*)=.*", r"\1=...", argument, flags=re.DOTALL) for argument in argv)
