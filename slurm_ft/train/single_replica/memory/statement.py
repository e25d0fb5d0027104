"""Keeps the rank's description of its protection (runtime/monitors/protection.py) true to its snapshots."""

from __future__ import annotations

import math
from collections.abc import Hashable
from typing import Any

from slurm_ft.train.notices import warn
from slurm_ft.train.runtime.monitors import protection

MIN_SECONDS = 10
"""Shorter intervals vary too much to be worth a line in the job log."""
HEADROOM = 1.25


class SnapshotStatement:
    """What a rank's description of its protection says about the snapshots of one state.

    `owner` names the state in the description, and `every` is the fixed interval in steps, if there is one.
    """

    def __init__(self, owner: Hashable, every: int | None) -> None:
        self._owner = owner
        self._every = every
        self._seconds = 0
        self._has_copies = True
        self._shortage = ""
        self._copy_error = ""
        self._end: tuple[str, str] | None = None  # why there are no snapshots, and the remedy
        self._stated: dict[str, Any] = {"reason": "", "remedy": ""}

    def note_interval(self, seconds: float) -> None:
        """States an upper bound of the interval, which changes only if it is exceeded or far too high."""
        bound = max(MIN_SECONDS, math.ceil(HEADROOM * seconds))
        if self._every is None and (seconds > self._seconds or bound < self._seconds / 2 or not self._seconds):
            self._seconds = bound
            self.announce()

    def note_allocation(self, copies: int, shortage: str) -> None:
        self._end = None
        self._has_copies = copies > 1
        self._shortage = shortage
        if shortage:
            warn("one_copy", f"snapshots are not copied to a second node: {shortage}")
        self.announce()

    def note_snapshot(self, copy_error: str) -> None:
        if copy_error != self._copy_error:
            self._copy_error = copy_error
            self.announce()

    def note_rarer_than_checkpoints(self) -> None:
        reason = "snapshots that cost under 0.5% of the time would be rarer than the checkpoints, so none is taken"
        self._end = reason, "pass --keeper snapshot --copies 2 for one at every step"
        self.announce()

    def note_end(self, why: str, remedy: str) -> None:
        self._end = f"snapshots are off: {why}", remedy
        self.announce()

    def announce(self) -> None:
        reason, remedy = self._end or self._one_copy() or ("", "")
        fields: dict[str, Any] = {
            "snapshots": self._end is None,
            # While copies fail, a failure during a snapshot falls back to the last one that is on two nodes.
            "snapshot_steps": 0 if self._copy_error else self._every or 0,
            "snapshot_seconds": 0 if self._copy_error else self._seconds,
            "one_copy": bool(self._copy_error) or not self._has_copies,
            "reason": reason,
            "remedy": remedy,
        }
        # The front end may have given a reason of its own.
        if changes := {name: value for name, value in fields.items() if self._stated.get(name) != value}:
            protection.update(self._owner, **changes)
        self._stated = fields

    def _one_copy(self) -> tuple[str, str] | None:
        if self._copy_error:
            return f"the snapshots cannot be copied to another node: {self._copy_error}", "see keeper.log"
        if self._shortage:
            return f"the snapshots are not copied to another node: {self._shortage}", "request more with --mem"
        return None
