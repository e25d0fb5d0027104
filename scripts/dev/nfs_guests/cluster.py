"""What the scenarios need of a cluster, and the settings that the guests and the devcluster have in common."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol, TypeVar

ROOT = Path(__file__).resolve().parents[3]
GUEST_FILES = Path(__file__).resolve().parent / "guest"

ENVIRONMENT = {
    "PATH": f"{sys.prefix}/bin:/usr/bin:/usr/sbin",
    "PYTHONPATH": str(ROOT),  # this checkout is tested, even if the environment has another
    "LANG": "C.UTF-8",
}

# Slurm's defaults. With a short SlurmdTimeout, Slurm would find a dead node before slurm-ft does.
NODE_TIMEOUT = 300
KILL_WAIT = 30
JOB_MEMORY_MB = 800

POLL_SECONDS = 0.5

T = TypeVar("T")


class CheckError(Exception):
    """A scenario cannot go on."""


class Cluster(Protocol):
    """A Slurm cluster with a shared directory, in which commands run."""

    hosts: tuple[str, ...]
    local: Path
    """A directory that the nodes can write without the file server."""

    def up(self) -> None: ...

    def down(self) -> None:
        """Removes the cluster, also after a failed `up`."""

    def run(self, command: str, host: str = "login") -> str:
        """Runs a shell command as the user, and returns its output."""

    def read_local(self, host: str, name: str) -> str:
        """Returns a file of a node's `local` directory, or nothing if it is missing."""

    def read_stored(self, name: str) -> str:
        """Returns what storage has of a shared file, or nothing. This neither uses nor refreshes a node's cache."""

    def power_off(self, host: str) -> None: ...

    def copy_logs(self, folder: Path) -> None: ...


def host_names(count: int) -> tuple[str, ...]:
    return tuple(f"node{number}" for number in range(1, count + 1))


def wait_for(what: str, condition: Callable[[], T | None], seconds: float) -> T:
    """Returns the first true value of `condition`."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise CheckError(f"waited {seconds:.0f} s for {what}")
        time.sleep(POLL_SECONDS)
    return value
