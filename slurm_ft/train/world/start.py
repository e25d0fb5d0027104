"""Prepares a process before its program runs."""

from __future__ import annotations

import os
from collections.abc import Sequence

from slurm_ft import env
from slurm_ft.node.rank_command import BOOTSTRAP
from slurm_ft.train.patches.files import run_in_spawned_children
from slurm_ft.train.patches.registry import warn
from slurm_ft.train.runtime import attachment
from slurm_ft.train.world import phase, seeds
from slurm_ft.train.world.locations import Locations
from slurm_ft.train.world.pins import Pins
from slurm_ft.train.world.processes import FINISHED, STORAGE_TIMEOUT, ProcessLog
from slurm_ft.train.world.recording import Recorder
from slurm_ft.train.world.replaying import Replayer
from slurm_ft.util.storage import retry

IN_SPAWNED_CHILD = """
import runpy
runpy.run_path({bootstrap!r})["find_own_package"]()
from slurm_ft.train.world.start import replay_in_child
replay_in_child({identity!r})
"""


def install(command: Sequence[str]) -> str:
    """Returns the process's identity, or ''. `command` is the Python command line, from the script, `-m` or `-c` on."""
    if not os.environ.get(env.SEED):  # no head has started this run
        return ""
    try:
        log = ProcessLog(command)
        attachment.on_success.append(lambda: log.mark(FINISHED))
        phase.watch()
        seeds.install(log, command)
        if os.environ.get(env.PINNED):
            _pin_files(log.this.identity, command)
    except OSError as error:
        warn("world", f"restarts may not get the seeds and files of the first attempt: {error}")
        return ""
    return log.this.identity


def _pin_files(identity: str, command: Sequence[str]) -> None:
    pins = retry(Pins, os.environ, identity, timeout=STORAGE_TIMEOUT)
    locations = Locations(os.environ)
    if not pins.is_restart:
        Recorder(pins, locations, lambda path: None).install(command)
        return
    replayer = retry(Replayer, pins, locations, timeout=STORAGE_TIMEOUT)
    Recorder(pins, locations, replayer.check_direct_read).install(command)
    replayer.install()
    run_in_spawned_children(IN_SPAWNED_CHILD.format(bootstrap=BOOTSTRAP, identity=identity))


def replay_in_child(identity: str) -> None:
    """Serves the parent's copies to a process that multiprocessing has spawned, which imports the script again."""
    Replayer(Pins(os.environ, identity), Locations(os.environ)).redirect()
