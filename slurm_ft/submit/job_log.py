"""Streams a run's events into the Slurm job log, where users follow them with `tail -f`.

Background threads read the events from the run folder. If the log or the run folder is unavailable, lines are lost but
the run never blocks.
"""

from __future__ import annotations

import contextlib
import io
import os
import sys
import threading
from collections.abc import Callable, Iterator
from typing import BinaryIO, Literal, cast

from slurm_ft.event_log import SNAPSHOT_INTERVAL, log_size
from slurm_ft.observe import live, logs
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.paths import RunPaths

POLL_INTERVAL = 1.0
FLUSH_TIMEOUT = 5.0
Output = Literal["", "plain", "labeled"]


@contextlib.contextmanager
def stream_to_job_log(paths: RunPaths, rank: str = "", verbose: bool = False, output: Output = "") -> Iterator[None]:
    """Writes the run's new events, and the output of `rank`, to stderr while the context is active.

    `rank` is a selector as in `slurm-ft logs`; an invalid one raises UsageError. Another thread periodically refreshes
    the event log's cached summary, which keeps `slurm-ft status` fast.

    With `output`, the ranks' output goes to stdout as under srun, by default that of all ranks of replica 0.
    """
    # Use a separate descriptor, so that a thread stuck in a write does not hold the lock of sys.stderr.
    raw = io.FileIO(os.dup(sys.stderr.fileno()), "w")
    out = io.TextIOWrapper(cast(BinaryIO, raw), errors="replace", write_through=True)
    stopped = threading.Event()
    initial_offset = [log_size(paths.events)]

    def pause(seconds: float) -> None:
        stopped.wait(max(seconds, POLL_INTERVAL))

    def follow_events() -> None:
        since = initial_offset.pop() if initial_offset else log_size(paths.events)
        live.follow(paths, out, False, stopped.is_set, wait=pause, since=since, verbose=verbose)

    workers = [follow_events]
    if rank or output:
        target, labels = logs.LogTarget.parse(rank or "0"), output != "plain"
        sink = cast(BinaryIO, io.FileIO(sys.stdout.fileno(), "w", closefd=False) if output else raw)
        workers.append(lambda: logs.follow(paths, target, sink, stopped.is_set, lines=0, wait=pause, labels=labels))

    def refresh_cache() -> None:
        while not stopped.wait(SNAPSHOT_INTERVAL):
            ledger_of(paths)

    workers.append(refresh_cache)
    threads = [
        threading.Thread(target=_retry_on_io_error, args=(worker, stopped), name="job log", daemon=True)
        for worker in workers
    ]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stopped.set()
        for thread in threads:
            thread.join(FLUSH_TIMEOUT)
        if not any(thread.is_alive() for thread in threads):
            out.close()


def _retry_on_io_error(work: Callable[[], None], stopped: threading.Event) -> None:
    while True:
        with contextlib.suppress(OSError):
            work()
            return
        if stopped.wait(POLL_INTERVAL):
            return
