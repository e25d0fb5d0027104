"""Prepares a process before its program runs."""

from __future__ import annotations

import os
from collections.abc import Sequence

from slurm_ft import env
from slurm_ft.train.patches.registry import warn
from slurm_ft.train.runtime import attachment
from slurm_ft.train.world import phase, seeds
from slurm_ft.train.world.processes import FINISHED, ProcessLog


def install(command: Sequence[str]) -> None:
    """`command` is the Python command line, from the script, `-m` or `-c` on."""
    if not os.environ.get(env.SEED):  # the agent is of an older release
        return
    try:
        log = ProcessLog(command)
        seeds.install(log, command)
    except OSError as error:
        warn("world", f"a restart may not get the seeds and files of this attempt: {error}")
        return
    attachment.on_success.append(lambda: log.mark(FINISHED))
    phase.watch()
