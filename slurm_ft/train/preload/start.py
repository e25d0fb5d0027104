"""Decides whether a Python process of the command traces its imports, or is run by a zygote."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Sequence

from slurm_ft import env
from slurm_ft.node.rank_command import program_index, split_program_flag
from slurm_ft.train.preload import stand_in, traces
from slurm_ft.train.preload.tracer import Tracer

_untraced: traces.TracedProgram | None = None


def hand_over(command: Sequence[str], entry: str) -> None:
    """Has a zygote run the program if one suits it, and then never returns.

    `command` is the Python command line, without the bootstrap. `entry` is "rank", "wrapped" or "launcher".
    """
    global _untraced
    command = split_program_flag(["python", *command[1:]])
    index = program_index(command)
    if index is None or command[index] == "-c":
        return
    flags = list(command[1:index])
    if os.environ.get("PYTHONUNBUFFERED"):  # has the effect of -u, which would make a second zygote of the same program
        flags = [flag for flag in flags if flag != "-u"]
    with contextlib.suppress(OSError, KeyError, ValueError):  # a wrapper may have removed any variable
        program = traces.TracedProgram([sys.executable, *flags, *command[index:]], os.environ)
        own = program.own_trace()
        if own is None:
            _untraced = program
            return
        zygote = program.zygote_trace()
        if zygote is None:
            return
        if own.includes(zygote) and own.applies(os.environ):
            stand_in.hand_over(zygote.address(os.environ), program.arguments, entry, zygote.draws)


def trace() -> None:
    """Starts to trace, unless an earlier attempt has. Call it once the hooks are installed and the seeds are set."""
    if _untraced is not None and env.WORKDIR in os.environ:
        with contextlib.suppress(OSError, ValueError):  # the working directory is gone, or imports are unusual
            Tracer(_untraced).install()
