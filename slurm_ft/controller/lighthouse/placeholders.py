"""Holds a quorum beyond the join timeout, while the controller asks for that (controller/detect/evaluations.py).

A running Lighthouse cannot be reconfigured, and a new one makes all replicas set up their process groups again. But its
join timeout ends a wait only if the waiting replicas are a majority of all that send heartbeats. So this module sends
heartbeats for placeholders, which never ask for a quorum. They do not delay the awaited replica: once all members of
the last quorum have asked, the next one forms at once.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

from slurm_ft.core import notes
from slurm_ft.core.events import Event, Kind

BEATS_PER_TIMEOUT = 5
MAX_LOG_AGE = 30.0
"""The hold ends if the event log cannot be read for this many seconds, because it may have the controller's release."""


class Placeholders:
    """Follows the event log. The Lighthouse counts a heartbeat for `heartbeat_timeout` seconds."""

    def __init__(self, heartbeat_timeout: float) -> None:
        self._interval = heartbeat_timeout / BEATS_PER_TIMEOUT
        self._count = 0
        self._read_at = time.monotonic()

    def observe(self, event: Event) -> None:
        if event.kind in (Kind.RUN_STARTED, Kind.RUN_ENDED):
            self._count = 0
        elif notes.topic(event) is notes.Topic.QUORUM_HELD:
            self._count = notes.placeholders_of(event)

    def on_log_read(self) -> None:
        self._read_at = time.monotonic()

    def names(self, now: float) -> list[str]:
        """Returns the replica IDs of the current placeholders. `now` is from time.monotonic()."""
        is_current = now - self._read_at < MAX_LOG_AGE
        return [f"slurm-ft-placeholder:{number}" for number in range(self._count)] if is_current else []

    def run(self, heartbeat: Callable[[str], object]) -> None:
        """Calls `heartbeat(name)` forever. It needs its own thread, which a slow read of the log cannot delay."""
        while True:
            began = time.monotonic()
            with contextlib.suppress(RuntimeError, TimeoutError):  # the Lighthouse is overloaded, or shuts down
                for name in self.names(began):
                    heartbeat(name)
            time.sleep(max(0.0, began + self._interval - time.monotonic()))
