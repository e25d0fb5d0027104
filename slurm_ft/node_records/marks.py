"""Finds the nodes that a new job should avoid, within a bounded time.

The records are read by `python -m slurm_ft.node_records.marks DIRECTORY SECONDS`, because a process that touches a hung
file system may be unable to exit.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import NamedTuple

from slurm_ft.core.spec import HostSpec
from slurm_ft.errors import UsageError
from slurm_ft.util.own_python import own_python

READ_SECONDS = 2.0
"""After this long, the records that were read so far decide. Each user's newest come first."""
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
    argv = [*own_python(), "-m", __name__, host.node_records, str(host.bad_nodes_for)]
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


def main() -> None:
    from slurm_ft.node_records.store import RecordReader
    from slurm_ft.node_records.summary import Summary

    signal.alarm(int(2 * TIMEOUT))  # in case the caller has died
    directory, seconds = sys.argv[1:]
    now = time.time()
    since = now - float(seconds)
    try:
        summary = Summary(RecordReader(Path(directory), since, now).read(READ_SECONDS), since, now)
    except UsageError as error:
        sys.exit(error.message)
    print(*summary.bad_nodes(os.geteuid()))


if __name__ == "__main__":
    main()
