"""Reads the event log of a real run, for tests that poll it."""

import functools
from pathlib import Path

from slurm_ft.core.events import Event, Kind
from slurm_ft.run_folder.event_log import read_expanded


def logged(log: Path, kind: Kind, replica: int | None = None) -> list[Event]:
    """Returns the events of one kind. Parses the log only if it has changed, because most polls find nothing new."""
    try:
        status = log.stat()
    except FileNotFoundError:
        return []
    events = _parsed(log, (status.st_ino, status.st_size, status.st_mtime_ns))
    return [event for event in events if event.kind is kind and replica in (None, event.replica)]


@functools.lru_cache(maxsize=4)
def _parsed(log: Path, version: tuple[int, ...]) -> tuple[Event, ...]:
    return tuple(read_expanded(log))
