"""Finds the nodes that a new job should avoid, within a bounded time.

The records are read by `python -m slurm_ft.node_records.bad_nodes`, because a process that touches a hung file system
may be unable to exit.
"""

from __future__ import annotations

import subprocess
import threading
from typing import NamedTuple

from slurm_ft import optional
from slurm_ft.core.spec import HostSpec
from slurm_ft.util.own_python import own_python

READER = "slurm_ft.node_records.bad_nodes"
TIMEOUT = 5.0


class Marks(NamedTuple):
    """The nodes with a recent bad record, worst first, or why they are unknown."""

    nodes: tuple[str, ...] = ()
    problem: str = ""

    @property
    def warning(self) -> str:
        return f"nodes with a bad record are not avoided: {self.problem}" if self.problem else ""


NO_MARKS = Marks()


def load(host: HostSpec) -> Marks:
    """Returns this user's marks. Blocks for TIMEOUT at most, and never raises."""
    if not host.node_records or host.bad_nodes == "use":
        return NO_MARKS
    if not optional.SITE_TOOLS.is_present():
        return Marks(problem=optional.SITE_TOOLS.describe_absence())
    argv = [*own_python(), "-m", READER, host.node_records, str(host.bad_nodes_for)]
    try:
        process = subprocess.Popen(
            argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, errors="replace"
        )
    except OSError as error:
        return Marks(problem=str(error))
    try:
        output, errors = process.communicate(timeout=TIMEOUT)
    except subprocess.TimeoutExpired:
        _abandon(process)
        return Marks(problem=f"`{host.node_records}` has not responded within {TIMEOUT:g} s")
    if process.returncode:
        return Marks(problem=errors.strip().rpartition("\n")[2] or f"exit code {process.returncode}")
    return Marks(tuple(output.split()))


def _abandon(process: subprocess.Popen[str]) -> None:
    """Kills a process without waiting for it, since it may not die before its file system responds."""
    process.kill()
    threading.Thread(target=process.communicate, daemon=True).start()
