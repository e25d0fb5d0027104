"""Notices that a restarted script gives its loaders other data than the script that wrote the checkpoint."""

from __future__ import annotations

from slurm_ft.train.recovery.conditions import Conditions
from slurm_ft.train.recovery.stamp import Stamp
from slurm_ft.train.runtime.rank_info import RankInfo


class KnownLoaders:
    """What identifies the data of an optimizer's GlobalBatchLoaders and StepSamplers.

    A script may create them before or after it loads a checkpoint, so the comparison waits for the first step. One that
    trains in stages has several, and may resume with one that the checkpoint has not seen: it is not compared.
    """

    def __init__(self) -> None:
        self._first: Conditions | None = None
        self._has_several = False
        self._expected: tuple[Stamp, str] | None = None

    def add(self, conditions: Conditions) -> None:
        if self._first is None:
            self._first = conditions
        self._has_several |= conditions != self._first

    def conditions(self) -> Conditions:
        """Returns what identifies the data. That is nothing without a loader, or with loaders of different data."""
        if self._first is None or self._has_several:
            return {}
        return self._first

    def expect(self, saved: Stamp, path: str) -> None:
        """Remembers the stamp of a checkpoint that was just loaded, for `verify`."""
        self._expected = saved, path
        self._has_several |= not saved.conditions  # this process may skip the earlier stages

    def verify(self) -> None:
        """Compares the loaders with the loaded checkpoint, once. Call it before each sync step.

        In an automatic restart with other data, rank 0 ends the replica before its vote.
        """
        if self._expected is None:
            return
        saved, path = self._expected
        self._expected = None
        if RankInfo.from_environ().rank == 0:
            saved.require_no(saved.changes(self.conditions()), path)
