"""Describes what a launcher was about to start, in the same form for all launchers."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple


class LaunchedProcess(NamedTuple):
    """One process of a launcher. `prefix` goes before `argv`, such as a numactl command."""

    argv: Sequence[str]
    environment: Mapping[str, str]
    prefix: Sequence[str] = ()


class Launch(NamedTuple):
    """What a launcher starts on one node.

    Attributes:
        name: The launcher's command.
        processes: The number of processes per node.
        nodes: The smallest and the largest number of nodes that it was asked for.
        worker: Returns a process, given an environment with torchrun's variables for that rank.
        ignored: The options that have no effect under slurm-ft, each with an explanation.
    """

    name: str
    processes: int
    nodes: tuple[int, int]
    worker: Callable[[dict[str, str]], LaunchedProcess]
    ignored: Sequence[str] = ()


Start = Callable[[Launch], None]
"""Runs a launch, and returns if all its processes succeed."""

LOGS = "each rank's output is in the run folder"
NODES = "slurm-ft chooses the nodes"
UNSUPPORTED = "not supported"


def is_enabled() -> bool:
    """Returns False inside a training process, where a launcher is the program's own business."""
    return "SLURM_FT_TASK" in os.environ
