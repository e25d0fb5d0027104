"""Tracks a run's state for commands that wait for something to happen."""

from __future__ import annotations

import contextlib

from slurm_ft.core.events import Event
from slurm_ft.core.state import RANKS_RUN
from slurm_ft.errors import RunFolderError
from slurm_ft.observe import ledger
from slurm_ft.observe.status import from_state
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_json


class RunWatch:
    """The current state of a run, read from its event log and `state.json`."""

    def __init__(self, paths: RunPaths) -> None:
        self._paths = paths
        self.ledger, self._follower = ledger.read(paths)

    def poll(self) -> list[Event]:
        """Applies the new events to the ledger and returns them."""
        events = self._follower.poll()
        self.ledger.take(events)
        return events

    @property
    def started(self) -> bool:
        return bool(self.ledger.sessions)

    @property
    def ended(self) -> int | None:
        return self.ledger.state.ended

    def is_running(self, replica: int) -> bool:
        """Returns whether the replica's ranks are running."""
        return self.ledger.state.replicas[replica].state in RANKS_RUN

    def step_of(self, replica: int) -> int:
        """Returns the replica's current training step, or -1 if it has not reported one."""
        step = self.ledger.training.of(replica).step
        steps = [-1 if step is None else step]
        with contextlib.suppress(RunFolderError):
            rows = from_state(read_json(self._paths.state)).replicas
            steps += [row.step for row in rows if row.id == replica and row.step is not None]
        return max(steps)
