"""Keeps a job's records up to date: `python -m slurm_ft.node_records.writer RUN_DIR SESSION DIRECTORY GPUS`.

This is a process of its own that only follows the event log, so that neither an error nor a hung file system can reach
the controller. It writes a last time and exits when its stdin closes.

Failures are written within POLL_INTERVAL and node hours every REFRESH_INTERVAL, so a killed job keeps its failures. If
writing fails, the run logs one note and continues.
"""

from __future__ import annotations

import math
import os
import select
import signal
import sys
import time
from pathlib import Path

from slurm_ft.errors import UsageError
from slurm_ft.node_records import findings, store
from slurm_ft.node_records.record import Cause, Record
from slurm_ft.run_folder.paths import RunPaths

POLL_INTERVAL = 1.0
REFRESH_INTERVAL = 300.0
"""Seconds between updates without a new failure. A job that is killed loses this much of its node hours."""
WRITE_TIMEOUT = 60
"""Seconds after which SIGALRM ends a process whose write hangs."""


class Writer:
    """Writes the records of one session when they have changed."""

    def __init__(self, paths: RunPaths, session: str, directory: Path, gpus: int) -> None:
        self._session = session
        self._directory = directory
        self._gpus = gpus
        self._findings, self._log = findings.read(paths)
        self._written: dict[int, Record] = {}
        self._written_at = -math.inf
        self._verdicts: list[tuple[float, str, Cause]] = []

    def update(self, now: float, is_last: bool = False) -> None:
        """Raises OSError or UsageError."""
        self._findings.catch_up(self._log)
        job = self._findings.jobs.get(self._session)
        if job is None:
            return
        verdicts = [(finding.t, finding.node, finding.cause) for finding in job.judged()]
        if verdicts == self._verdicts and now - self._written_at < REFRESH_INTERVAL and not is_last:
            return
        for record in job.records(self._gpus, now):
            if record != self._written.get(record.day):
                self._write(record)
        self._verdicts = verdicts
        self._written_at = now

    def _write(self, record: Record) -> None:
        signal.alarm(WRITE_TIMEOUT)
        try:
            store.write(self._directory, self._session, record)
        finally:
            signal.alarm(0)
        self._written[record.day] = record


def main() -> None:
    # Slurm signals every process of a job that it ends, which is when the last update is due.
    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(signum, signal.SIG_IGN)
    run_dir, session, directory, gpus = sys.argv[1:]
    try:
        writer = Writer(RunPaths(run_dir), session, Path(directory), int(gpus))
        is_last = False
        while not is_last:
            is_last = bool(select.select([sys.stdin], [], [], POLL_INTERVAL)[0])
            writer.update(time.time(), is_last)
    except UsageError as error:
        sys.exit(error.message)
    except OSError as error:
        sys.exit(f"{error.filename or directory}: {error.strerror}")
    os._exit(0)  # the controller is waiting


if __name__ == "__main__":
    main()
