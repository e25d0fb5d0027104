"""Part of a split module."""

from __future__ import annotations

import contextlib

from slurm_ft.core.events import Event
from slurm_ft.core.state import RANKS_RUN
from slurm_ft.errors import RunFolderError
from slurm_ft.files import read_json
from slurm_ft.observe import ledger
from slurm_ft.observe.status import from_state
from slurm_ft.paths import RunPaths


class RunWatch:
    """A run's newest state as its events and `state.json` tell it."""

    def __init__(self, paths: RunPaths) -> None:
        self._paths = paths
        self.ledger, self._follower = ledger.read(paths)

    def poll(self) -> list[Event]:
        """Take in what is new, and give it."""
        news = self._follower.poll()
        self.ledger.take(news)
        return news

    @property
    def started(self) -> bool:
        return bool(self.ledger.sessions)

    @property
    def ended(self) -> int | None:
        return self.ledger.state.ended

    def runs(self, replica: int) -> bool:
        """Do its ranks run?"""
        return self.ledger.state.replicas[replica].state in RANKS_RUN

    def step_of(self, replica: int) -> int:
        """The training step that a replica has reached; -1 before the first."""
        step = self.ledger.training.of(replica).step
        steps = [-1 if step is None else step]
        with contextlib.suppress(RunFolderError):
            rows = from_state(read_json(self._paths.state)).replicas
            steps += [row.step for row in rows if row.id == replica and row.step is not None]
        return max(steps)
