"""The controller's requests for a checkpoint: which one a replica answers, and the reports about it."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from slurm_ft.train.recovery.saver import saver as request_saver
from slurm_ft.train.titan.replica import TitanReplica

KEEP_SAVES = 2


class Assignment(NamedTuple):
    """What a replica does about checkpoints after a commit. `request` is the ID of the one to answer, or ""."""

    request: str
    is_writer: bool


class SaveRequests:
    """Connects a rank to the run's requests. Outside a run there are none, and nothing is reported."""

    def __init__(self, trainer: TitanReplica) -> None:
        self._trainer = trainer
        self._saver = request_saver(KEEP_SAVES)

    @property
    def is_in_run(self) -> bool:
        return self._saver is not None

    @property
    def requested(self) -> str:
        """The ID of the request that the run is waiting for, as far as this rank knows, or ""."""
        return self._saver.requested if self._saver else ""

    def assignment(self) -> Assignment:
        """Returns the request to answer after this commit, and whether this replica is the one that writes."""
        manager = self._trainer.manager
        saver = self._saver
        if manager is None:
            return Assignment(self.unanswered(), is_writer=True)
        request = manager.agreement.request
        if not request and saver:
            request = self._trainer.group.broadcast(lambda: saver.periodic)
        return Assignment(request, is_writer=manager.agreement.writer == self._trainer.info.replica)

    def unanswered(self) -> str:
        """Returns the ID of the request that rank 0 has yet to answer, or ""."""
        saver = self._saver
        return self._trainer.group.broadcast(lambda: saver.waiting) if saver else ""

    def begin(self, request: str, final: bool = False, folder: str = "") -> Callable[..., None]:
        """Reports the start of a checkpoint. Returns the function that reports its result."""
        if self._saver is None:
            return lambda *args, **kwargs: None
        return self._saver.begin(self._trainer.step, request, final, titan_folder=folder).finish
