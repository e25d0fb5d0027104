"""Hands a kept state over for a planned move: all ranks take a snapshot of the same training step, wait until their
keepers have copied it to another node, and pause."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any

from slurm_ft.keeper.protocol import KeeperRefused
from slurm_ft.train.recovery.memory.snapshot_store import SnapshotStore
from slurm_ft.train.runtime import pause
from slurm_ft.train.runtime.progress import report_phase
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.runtime.rendezvous import replica_store
from slurm_ft.train.runtime.step_agreement import agree_on_step
from slurm_ft.train.state.codec import UnsupportedValue
from slurm_ft.train.state.errors import InvalidState

_open: weakref.WeakSet[MovingState] = weakref.WeakSet()
"""One for each state of this process that has snapshots. The rank pauses when all of them are copied."""


class _Agreement:
    """Finds a training step at which all ranks know of the request. The last one to learn of it names the step, far
    enough ahead for the others to read it (see step_agreement.py). The store is not used until there is a request."""

    def __init__(self) -> None:
        self._store: Any = None
        self._request = ""

    def reached(self, request: str, step: int, ranks: int) -> bool:
        if ranks == 1:
            return True
        key = f"slurm_ft/move/{request}"
        try:
            is_last = False
            if request != self._request:
                self._store = replica_store()
                self._request = request
                is_last = self._store.add(f"{key}/ranks", 1) == ranks
            agreed = agree_on_step(self._store, key, step, proposal=request if is_last else "")
            return agreed is not None and step >= agreed.step
        except (RuntimeError, AttributeError) as error:  # there is no store, or rank 0 has closed it
            pause.hold(request, step, f"the ranks cannot agree on a training step: {error}")
            return False


_agreement = _Agreement()


class MovingState:
    """The part of one kept state in a move."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._environ = environ
        self.copied_for = ""

    def open(self) -> None:
        """Announces that this state takes snapshots."""
        _open.add(self)
        pause.announce(pause.SNAPSHOT)

    def close(self) -> None:
        _open.discard(self)

    def due(self, step: int) -> str:
        """Returns the ID of the move that needs a snapshot of this training step, or ""."""
        request = pause.requested(pause.SNAPSHOT) if self in _open else ""
        ranks = RankInfo.from_environ(self._environ).ranks
        return request if request and _agreement.reached(request, step, ranks) else ""

    def complete(self, request: str, step: int, store: SnapshotStore | None) -> None:
        """Waits for the copy of the snapshot that has just been started, and pauses."""
        report_phase("checkpoint")
        try:
            error = self._await_copy(store)
        except (OSError, KeeperRefused, InvalidState, UnsupportedValue) as failure:
            error = f"the snapshot failed: {failure}"
        report_phase("train")
        self.copied_for = request
        if error or all(other.copied_for == request for other in _open):
            pause.hold(request, step, error)

    def _await_copy(self, store: SnapshotStore | None) -> str:
        """Returns why the snapshot is not on another node, or ""."""
        if store is None or store.snapshots is None:
            return "it no longer uses the keeper"
        store.snapshots.finish()
        error = store.client.copy(store.name)
        if error is None:
            return "its snapshots stay on its node, because the run does not have --copies 2"
        return error and f"its keeper could not copy the snapshot to another node ({error})"
