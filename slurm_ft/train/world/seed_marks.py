"""The marks that a process leaves in its log, and whether they let the next attempt repeat its seed.

The first row that applies to the processes with that seed decides:

    SPENT       a new seed
    RESTORED    the same seed
    UPDATED     a new seed, because the program has trained, and resumes by itself if at all
    otherwise   the same seed if slurm-ft is to restore such a process, or a later one of the same attempt
"""

from __future__ import annotations

import pickle
import zlib
from collections.abc import Iterator, Sequence

from slurm_ft.train.world.processes import Process

EXPECTED = "expected"
"""The program uses an interface through which slurm-ft restores the state. If it trains, that will be observed."""
UPDATED = "updated"
"""It has made an optimizer step."""
RESTORED = "restored"
"""slurm-ft restores its state, with the generators."""
SPENT = "spent"
"""It has asked for new seeds."""


def fingerprint(generator: str, state: object) -> str:
    """Returns the mark that records a generator's state at step 0. It plays no part in the choice of a seed."""
    return f"{generator}:{zlib.crc32(pickle.dumps(state))}"


def marks_of(seed: str, earlier: Sequence[Process]) -> set[str]:
    """Returns the marks of all processes that had this seed."""
    return {mark for process in earlier if process.seed == seed for mark in process.marks}


def is_repeatable(seed: str, earlier: Sequence[Process]) -> bool:
    """Returns whether a process may start with its predecessor's seed. `earlier` is in the order of the log."""
    marks = marks_of(seed, earlier)
    if SPENT in marks:
        return False
    if RESTORED in marks:
        return True
    if UPDATED in marks:
        return False
    # It has died in start-up, perhaps with half of a split on disk. Or it has prepared a later process's training.
    return any(_is_protected(process) for process in _holders_and_followers(seed, earlier))


def _holders_and_followers(seed: str, earlier: Sequence[Process]) -> Iterator[Process]:
    """Yields the processes that had this seed, and those that followed one of them in the same attempt."""
    attempts = set()
    for process in earlier:
        if process.seed == seed:
            attempts.add(process.attempt)
        if process.attempt in attempts:
            yield process


def _is_protected(process: Process) -> bool:
    """Returns whether slurm-ft restores a process's state, or is expected to once it trains."""
    if RESTORED in process.marks:
        return True
    return EXPECTED in process.marks and UPDATED not in process.marks
