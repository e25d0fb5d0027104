"""Takes the snapshot for a planned move or a stop: all ranks take one of the same training step, wait until it is safe,
and pause. Only a move needs a copy on another node."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from typing import Any

from slurm_ft.train.runtime import automatic
from slurm_ft.train.runtime.communication.rendezvous import replica_store
from slurm_ft.train.runtime.communication.step_agreement import agree_on_step
from slurm_ft.train.runtime.progress import report_phase
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.runtime.stopping import pause, sigterm

_open: weakref.WeakSet[MovingState] = weakref.WeakSet()
"""One for each state of this process that has snapshots. The rank pauses when all of them are safe."""


class _Agreement:
    """The ranks' agreement on a training step at which all of them know of a request.

    The last rank to learn of the request names the step, far enough ahead for the others to read it (see
    step_agreement.py). The store is not used until there is a request.

    A snapshot needs all ranks, and they learn at different times that a request was called off. So a request that
    all of them have seen is carried out in any case.
    """

    def __init__(self) -> None:
        self._store: Any = None
        self._seen: list[str] = []  # the oldest first

    def reached(self, current: str, step: int, ranks: int) -> str:
        """Returns the newest request whose step has come, or "". `current` is the one that is waiting, if any."""
        if ranks == 1:
            return current
        try:
            if current and current not in self._seen:
                self._join(current, step, ranks)
            for request in reversed(self._seen):
                agreed = agree_on_step(self._store, _key(request), step)
                if agreed is not None and step >= agreed.step:
                    del self._seen[: self._seen.index(request)]
                    return request
        except RuntimeError:  # rank 0 has ended. If it has finished, its final snapshot needs that of this rank
            self._seen.clear()
        except AttributeError:
            self._seen.clear()
            pause.hold(current, step, "the ranks cannot agree on a training step, because they have no store")
        return ""

    def forget(self, request: str) -> None:
        self._seen = [each for each in self._seen if each != request]

    def _join(self, request: str, step: int, ranks: int) -> None:
        self._store = replica_store()
        self._seen.append(request)
        if self._store.add(f"{_key(request)}/ranks", 1) == ranks:
            agree_on_step(self._store, _key(request), step, proposal=request)


def _key(request: str) -> str:
    return f"slurm_ft/move/{request}"


_agreement = _Agreement()


class MovingState:
    """The part of one kept state in a move or a stop."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._environ = environ
        self.serves_stops = False
        self.completed = ""

    def open(self) -> None:
        """Announces that this state takes snapshots."""
        _open.add(self)
        pause.announce(pause.SNAPSHOT)

    def close(self) -> None:
        _open.discard(self)
        if self.serves_stops and not any(other.serves_stops for other in _open):
            pause.withdraw(pause.STOP)
        self.serves_stops = False

    def due(self, step: int) -> str:
        """Returns the ID of the request that needs a snapshot of this training step, or "". `complete` must follow."""
        if self not in _open:
            return ""
        if automatic.script_keeps_state:  # an adapter answers a stop with a checkpoint that lacks nothing
            self._serve_stops()
        current = pause.requested(pause.SNAPSHOT) or pause.requested(pause.STOP)
        if self._is_completed_by_all(current):  # the script trains on after SIGTERM
            current = ""
        request = _agreement.reached(current, step, RankInfo.from_environ(self._environ).ranks)
        if not request or (request == self.completed and request != current):
            return ""
        report_phase("checkpoint")
        return request

    def _serve_stops(self) -> None:
        """Announces that this state answers a stop with a snapshot, and makes the rank outlive a preemption.

        That begins with the first update. Until then, a stop has nothing to wait for.
        """
        if not self.serves_stops:
            self.serves_stops = True
            sigterm.watch()
            pause.announce(pause.STOP)
        sigterm.outlive_preemption()

    def complete(self, request: str, step: int, wait_until_safe: Callable[[bool], str]) -> None:
        """Waits for the snapshot that has just been started, and pauses.

        `wait_until_safe` takes whether another node needs a copy. It returns why the snapshot is not safe, or "".
        """
        needs_copy = request == pause.requested(pause.SNAPSHOT)
        error = wait_until_safe(needs_copy)
        report_phase("train")
        self.completed = request
        is_last = self._is_completed_by_all(request)
        if is_last:
            _agreement.forget(request)
        if error or is_last:
            pause.hold(request, step, error)

    @staticmethod
    def _is_completed_by_all(request: str) -> bool:
        return all(state.completed == request for state in _open)
