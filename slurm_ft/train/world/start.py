"""Prepares a process before its program runs."""

from __future__ import annotations

import functools
import os
from collections import ChainMap
from collections.abc import Sequence

from slurm_ft import env
from slurm_ft.train.notices import warn
from slurm_ft.train.patches.spawning import call_in_children, call_in_fork_server
from slurm_ft.train.runtime.stopping import ending
from slurm_ft.train.world import phase, seeds
from slurm_ft.train.world.locations import Locations
from slurm_ft.train.world.pins import Pins
from slurm_ft.train.world.processes import FINISHED, STORAGE_TIMEOUT, ProcessLog
from slurm_ft.train.world.recording import ReadRecorder, record_writes
from slurm_ft.train.world.replaying import Replayer
from slurm_ft.util.storage import retry


def install(command: Sequence[str]) -> str | None:
    """Seeds this process, and pins or replays its files. Returns its identity, if it gets one.

    `command` is the Python command line, from the script, `-m` or `-c` on.
    """
    if not os.environ.get(env.SEED):  # no head has started this run
        return None
    try:
        log = ProcessLog(command)
        ending.succeeded.subscribe(lambda: log.mark(FINISHED))
        phase.watch()
        seeds.install(log, command)
        if os.environ.get(env.PINNED):
            _pin_files(log.this.identity, command)
    except OSError as error:
        warn("world", f"restarts may not get the seeds and files of the first attempt: {error}")
        return None
    return log.this.identity


def _pin_files(identity: str, command: Sequence[str]) -> None:
    """Serves the copies of earlier attempts, and starts to record this process's reads and writes.

    Rank 0 records the reads for all. Another rank does so only for a process that rank 0 has not started yet.
    """
    pins = Pins(os.environ, identity)
    locations = Locations(os.environ, command[0])
    earlier = {} if os.environ[env.ATTEMPT] == "1" else retry(pins.earlier_reads, timeout=STORAGE_TIMEOUT)
    is_first_rank = os.environ.get("RANK") == "0"
    if is_first_rank:
        for key, text in pins.describe_changes(earlier.values()).items():
            warn(key, text)
    if earlier:
        retry(Replayer, pins, locations, earlier, timeout=STORAGE_TIMEOUT).install()
        _replay_in_children(identity, locations.script)
    recorder = ReadRecorder(pins, locations, earlier)
    has_started_it_first = retry(pins.claim, timeout=STORAGE_TIMEOUT)
    is_first_of_run = is_first_rank and os.environ[env.REPLICA] == "0"
    if has_started_it_first or is_first_of_run:
        recorder.install(command)
    record_writes(pins, locations, ChainMap(recorder.reads, earlier))


def _replay_in_children(identity: str, script: str) -> None:
    def arguments() -> tuple[str, str, bool]:
        return identity, script, phase.has_started

    call_in_children(replay_in_child, arguments)
    call_in_fork_server(replay_in_child, arguments)


def replay_in_child(identity: str, script: str, has_started: bool) -> None:
    """Serves the parent's copies to a process that multiprocessing has started, which imports the script again."""
    if has_started:
        phase.note_start()
    _serve_copies(identity, script)


@functools.cache  # the child of a fork server has inherited them
def _serve_copies(identity: str, script: str) -> None:
    pins = Pins(os.environ, identity)
    Replayer(pins, Locations(os.environ, script), pins.earlier_reads()).install()
