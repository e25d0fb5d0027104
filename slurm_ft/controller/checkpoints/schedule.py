"""Requests periodic checkpoints.

A periodic request is not recorded and has no deadline: it is repeated while a checkpoint is overdue and no write is in
progress. Once a torchft replica has been restarted because its write hung, requests name another one as the writer.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from slurm_ft.core.checkpoints import SHARED, Index, owner_of
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.request_ids import BY_REPLICA
from slurm_ft.core.save_interval import SaveInterval, parse_interval
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import ASSUME_PROGRESS_AFTER, Replica, RunState, State
from slurm_ft.util import secrets
from slurm_ft.wire.protocol import Command, PeriodicSave

FIRST_POLL_TIMEOUT = 120.0
"""A torchft script may evaluate after its first commit, before it first calls `save_requested`."""
RETRY_INTERVAL = 10.0
"""Seconds between requests while a checkpoint is overdue. It doubles with each failed write, up to the interval."""


class Schedule:
    """Decides when to request a periodic checkpoint. `send` sends a command to the agents of a replica."""

    def __init__(
        self,
        spec: RunSpec,
        index: Index,
        send: Callable[[Replica, Command], object],
        note: Callable[[str], None],
        lacks_saver: Callable[[Replica], bool],
    ) -> None:
        self._spec = spec
        self._index = index
        self._send = send
        self._note = note
        self._lacks_saver = lacks_saver
        # By owner (core/checkpoints.py):
        self._tried: dict[int, float] = {}  # the time of the last request or failed write
        self._failures: dict[int, int] = {}  # since the last complete checkpoint
        self._unfinished: set[int] = set()  # the last write has not completed, so another one is due
        self._warned = False
        self._open_writes: dict[int, int] = {}  # the attempt of each replica whose write has not ended
        self._hung_writers: set[int] = set()

    def observe(self, event: Event) -> None:
        owner = owner_of(event)
        if event.replica is not None and event.kind is Kind.CHECKPOINT_STARTED:
            self._open_writes[event.replica] = event.data.get("attempt", 0)
        elif event.replica is not None and event.kind is Kind.CHECKPOINT_ENDED:
            self._open_writes.pop(event.replica, None)
        if event.data.get("complete"):
            self._failures.pop(owner, None)
            self._unfinished.discard(owner)
        elif event.kind is Kind.CHECKPOINT_STARTED:
            self._unfinished.add(owner)
        elif event.data.get("error"):
            self._unfinished.add(owner)
            self._failures[owner] = self._failures.get(owner, 0) + 1
            self._tried[owner] = event.t

    def tick(self, state: RunState, defaults: Mapping[str, Any], now: float) -> None:
        """Requests any checkpoint that is due. `defaults` is `Collector.defaults`."""
        every = self._spec.policy.save_every or defaults.get("every", "")
        interval = parse_interval(every) or SaveInterval()
        training_is_over = state.uses_torchft and state.first_done is not None
        if not any(interval) or state.stop or training_is_over:
            return
        self._find_hung_writers(state)
        running = state.running
        if not defaults:
            self._without_saver(state, interval, now)
            return
        writing = {owner_of(event) for event in state.writes.active(running)}
        if state.is_one_training or len(state.replicas) == 1:
            owners = {SHARED: list(running)}
        else:
            owners = {number: [number] for number in running}
        for owner, numbers in owners.items():
            if owner in writing or not self._is_due(owner, state, interval, now):
                continue
            replicas = [state.replicas[number] for number in numbers]
            self._request(owner, replicas, now, self._named_writer(state))

    def _find_hung_writers(self, state: RunState) -> None:
        for number, attempt in self._open_writes.items():
            failure = state.replicas[number].failure
            if failure is not None and failure.hung and failure.attempt == attempt:
                self._hung_writers.add(number)

    def _named_writer(self, state: RunState) -> int | None:
        """Returns the replica that is to write, or None to leave the choice to the ranks.

        The controller chooses after a write has hung, because a restarted rank has forgotten that its storage hangs.
        """
        if not state.uses_torchft or not self._hung_writers:
            return None
        able = [each.id for each in state.replicas if each.is_donor and each.id not in self._hung_writers]
        return min(able, key=lambda number: number in state.writes.failed, default=None)

    def _is_due(self, owner: int, state: RunState, interval: SaveInterval, now: float) -> bool:
        newest = self._index.newest(owner)
        saved_at = max(state.started, newest.t if newest else 0.0)
        seconds = interval.seconds or math.inf  # ranks keep an interval in steps themselves
        is_needed = now - saved_at >= seconds or owner in self._unfinished
        doublings = min(self._failures.get(owner, 0), 10)
        backoff = min(RETRY_INTERVAL * 2.0**doublings, seconds)
        may_retry = now - self._tried.get(owner, -math.inf) >= backoff
        return is_needed and may_retry

    def _without_saver(self, state: RunState, interval: SaveInterval, now: float) -> None:
        """Signals a program that takes no requests. If it has no save signal either, warns once."""
        if interval.seconds and self._spec.replica.periodic_signal:
            if now - max(state.started, self._tried.get(SHARED, 0.0)) >= interval.seconds:
                self._request(SHARED, [state.replicas[number] for number in state.running], now, signal=True)
            return
        patience = FIRST_POLL_TIMEOUT if state.uses_torchft else min(RETRY_INTERVAL, max(2.0, interval.seconds))
        timeouts = {
            State.TRAINING: patience,
            State.RUNNING: ASSUME_PROGRESS_AFTER,
        }
        late = [replica for replica in state.replicas if now - replica.since > timeouts.get(replica.state, math.inf)]
        # A new controller knows of no saver either, until the agents have reconnected.
        if not self._warned and any(map(self._lacks_saver, late)):
            self._warned = True
            self._note(
                "--save-every has no effect so far: the program has not called slurm_ft.train.on_save "
                "(for other programs, combine --save-signal with a duration)"
            )

    def _request(
        self, owner: int, replicas: Sequence[Replica], now: float, writer: int | None = None, signal: bool = False
    ) -> None:
        self._tried[owner] = now
        signal = signal or self._spec.replica.preset.is_set  # then only rank 0 accepts requests
        id = secrets.token_hex(6)
        if writer is not None:
            id += f"{BY_REPLICA}{writer}"
        message: PeriodicSave = {"type": "periodic_save", "id": id, "signal": signal}
        for replica in replicas:
            self._send(replica, message)
