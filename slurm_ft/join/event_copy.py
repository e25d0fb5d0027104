"""Prints those lines of the run's job log that concern this job. It only reads the event log."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.state import RunState
from slurm_ft.observe import ledger
from slurm_ft.observe.event_lines import EventFormatter
from slurm_ft.run_folder.paths import RunPaths

POLL_INTERVAL = 1.0
LAST_READ_TIMEOUT = 5.0
"""Seconds for which a file system that hangs may delay the job's end."""
CONCERNS_ALL_JOBS = frozenset({Kind.PROGRESS, Kind.STOP_REQUESTED, Kind.SAVE_ENDED})


class EventCopy:
    """Passes the lines for new events to `say`. `job` is this job's `JoinedJob.id`."""

    def __init__(self, paths: RunPaths, job: str, say: Callable[[str], None]) -> None:
        self._job = job
        self._say = say
        history, self._log = ledger.read(paths)
        self._formatter = EventFormatter()
        self._formatter.continue_from(history, mid_job=True)
        self._formatter.resume(history, time.time())

    def poll(self) -> None:
        for event in self._log.stream():
            before = self._formatter.state
            lines = self._formatter.line(event)  # it must see all events
            if lines and (self._concerns_job(event, before) or self._concerns_job(event, self._formatter.state)):
                for line in lines.splitlines():
                    self._say(line)

    def _concerns_job(self, event: Event, state: RunState) -> bool:
        job = state.jobs.get(self._job)
        if job is None or job.left is not None:
            return False
        if event.kind in CONCERNS_ALL_JOBS or event.data.get("job") == job.id:
            return True
        replica = state.replica_of(event)
        if replica is None:
            return event.data.get("host") in job.hosts
        return state.job_of(replica) is job


@contextlib.contextmanager
def copying_events(paths: RunPaths, job: str, say: Callable[[str], None]) -> Iterator[None]:
    """Prints the lines in a thread while the block runs, because the run folder's file system may hang."""
    copy = EventCopy(paths, job, say)
    is_over = threading.Event()

    def follow() -> None:
        is_last = False
        while not is_last:
            is_last = is_over.wait(POLL_INTERVAL)
            with contextlib.suppress(OSError):
                copy.poll()

    thread = threading.Thread(target=follow, name="event-copy", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join(LAST_READ_TIMEOUT)
