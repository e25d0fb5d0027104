"""Compares a training state with the memory and the storage that would have to take it, long before they have to."""

from __future__ import annotations

import contextlib
import os
import threading

from slurm_ft import env
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.notices import warn
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.util.capacity import available_memory, free_bytes
from slurm_ft.util.units import format_bytes


def check_soon(training: JournaledTraining, size: int, memory_needed: int = 0) -> None:
    """Follows the first update, which has created the optimizer's state. A quota may take a while to read.

    `size` is that of the whole state, and `memory_needed` what this node's keeper would have to hold after a failure.
    """
    if memory_needed or training.is_writer:
        threading.Thread(target=check, args=(training, size, memory_needed), name="slurm-ft room", daemon=True).start()


def publish_size(size: int) -> None:
    """Tells the controller, which leaves time to write the state before the job's time limit."""
    if run := os.environ.get(env.RUN):
        with contextlib.suppress(OSError):
            linked_files.write(RunPaths(run).state_bytes, str(size))


def check(training: JournaledTraining, size: int, memory_needed: int) -> None:
    if memory_needed and (available := available_memory()) < memory_needed:
        warn(
            "no_memory",
            f"a node has {format_bytes(available)} of memory left, and its part of the training state needs "
            f"{format_bytes(memory_needed)}. So a restart waits until the state is in storage; request more with --mem",
        )
    if not training.is_writer:
        return
    publish_size(size)
    free = {place: free_bytes(place) for place in training.places}
    first = training.places[0]
    if size <= free[first]:
        return
    problem = f"the training state ({format_bytes(size)}) does not fit in {first} ({format_bytes(free[first])} free)"
    remedy = "make room, or choose another file system with --jit-dir"
    if other := next((place for place in free if size <= free[place]), None):
        warn("no_space", f"{problem}, so it will be written to {other}; {remedy}")
    else:
        warn("no_space", f"{problem}, so it cannot outlast the job, which ordinary checkpoints must do; {remedy}")
