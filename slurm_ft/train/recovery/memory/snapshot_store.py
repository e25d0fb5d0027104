"""Takes the snapshots of a training (snapshots.py), and restores one after a restart."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

import torch

from slurm_ft.keeper.client import KeeperClient
from slurm_ft.keeper.memory_format import COPIES
from slurm_ft.keeper.protocol import close_all
from slurm_ft.train.recovery.candidate import SNAPSHOT, Candidate
from slurm_ft.train.recovery.memory.mapping import KeptMemory
from slurm_ft.train.recovery.memory.schedule import AgreedSchedule, Cost, SnapshotSchedule
from slurm_ft.train.recovery.memory.snapshots import CHECKSUM_BYTES, Snapshot, Snapshots, readable
from slurm_ft.train.recovery.memory.store import RECORD_HEADROOM, StateStore, candidate_of
from slurm_ft.train.state.codec import encode
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.shards import local, wait_for_gpu
from slurm_ft.train.state.tensor_layout import plan
from slurm_ft.train.state.training_state import BUFFER, TrainingState, on_gpu, sharded

MAX_FAILED_COPIES = 3
"""Consecutive failures after which the snapshots count as being on one node. One means that a neighbor has died."""
NEW_KEEPER_TIMEOUT = 10.0
"""Seconds to wait for the replacement of a crashed keeper."""


class SnapshotStore(StateStore):
    """With an `AgreedSchedule` the rank asks for each copy to the neighbor node, and can wait for it. Otherwise the
    keeper makes them when it can."""

    def __init__(
        self,
        client: KeeperClient,
        name: str,
        sources: TrainingState,
        digest: str,
        reasons: list[str],
        schedule: SnapshotSchedule | AgreedSchedule,
    ) -> None:
        super().__init__(client, name, sources, digest, reasons)
        self.schedule = schedule
        self.asks_for_copies = isinstance(schedule, AgreedSchedule)
        self.snapshots: Snapshots | None = None
        self.available: list[Snapshot] = []
        self.last_step: int | None = None
        """The step of the newest snapshot."""
        self._blocked: float | None = None  # by the running snapshot so far, unless that is not a typical one
        self._copy_errors: list[str] = []

    @property
    def copy_error(self) -> str:
        """Why the snapshots keep failing to reach another node, or ""."""
        return self._copy_errors[-1] if len(self._copy_errors) >= MAX_FAILED_COPIES else ""

    def candidates(self) -> list[Candidate]:
        """Returns the valid snapshots of the previous process."""
        descriptors = self.claim(include_previous=not self.schedule.single_rank)
        if not descriptors:
            return []
        try:
            memory = KeptMemory.adopt(descriptors[0], COPIES)
        except InvalidState as error:
            close_all(descriptors)
            self.reasons.append(f"snapshot: {error}")
            return []
        self._use(Snapshots(memory))
        # Several ranks need both to find a common step.
        self.available = readable(memory, newest_only=self.schedule.single_rank)
        if not self.available:
            self.reasons.append("there is no valid snapshot")
        return [candidate_of(SNAPSHOT, snapshot.record) for snapshot in self.available]

    def _use(self, snapshots: Snapshots) -> Snapshots:
        self.snapshots = snapshots
        if self.asks_for_copies and any(map(on_gpu, self.sources.initial_tensors().values())):
            snapshots.memory.pin()  # a copy at every step must neither be staged nor wait for each tensor
        return snapshots

    def restore(self, candidate: Candidate) -> dict[str, Any]:
        """Copies a snapshot into the training's tensors, discards any newer one, and returns its record."""
        chosen = next(each for each in self.available if candidate_of(SNAPSHOT, each.record) == candidate)
        chosen.load_into(self.sources)
        # A newer snapshot would not match those that other ranks take when they repeat its steps. This store
        # invalidates it, and the next snapshot reuses its bank.
        chosen.memory.word = chosen.number
        self.last_step = candidate.step
        assert self.snapshots is not None
        self.snapshots.in_background(self._copy_to_neighbor)  # the lost node may have had its copy
        return chosen.record

    def invalidate(self) -> None:
        """Invalidates the snapshots when training resumes from another source, because their steps may be repeated."""
        if self.snapshots is not None:
            self.snapshots.memory.word = 0

    def begin(self) -> None:
        """Waits until the tensors are copied, so that the caller may write them."""
        if self.snapshots is not None and not self.snapshots.is_copied:
            waited = self._wait(self.snapshots.wait_copied)
            self._blocked = None if self._blocked is None else self._blocked + waited

    def settle(self) -> Cost | None:
        """Waits until the running snapshot is safe, and returns its cost. Raises its error."""
        snapshots = self.snapshots
        if snapshots is None:
            return None
        self.begin()
        overdue = 0.0 if snapshots.is_finished else self._wait(snapshots.finish)
        snapshots.finish()
        blocked = self._blocked
        self._blocked = None
        return None if blocked is None else Cost(blocked, overdue, snapshots.seconds)

    def _wait(self, wait: Callable[[], None]) -> float:
        """Returns for how long `wait` has blocked training. It has not while the GPU had work."""
        if self.asks_for_copies:
            wait_for_gpu()
        started = time.monotonic()
        wait()
        return time.monotonic() - started

    def commit(self, tensors: Mapping[str, torch.Tensor], record: dict[str, Any], since: float | None = None) -> None:
        """Starts a snapshot, for which training has been blocked `since` then.

        Waits for it if it needs a new segment: the first time, and after the layout has changed.
        """
        since = since or time.monotonic()
        plain = {n: local(t).clone() if n.startswith(BUFFER) else local(t) for n, t in tensors.items()}
        layout = plan(plain, sharded(tensors))
        data = encode(record)
        old = self.snapshots
        self.last_step = record["step"]
        if old is not None:
            old.finish()
            if isinstance(self.schedule, SnapshotSchedule):
                self.schedule.record_cost(old.seconds, old.memory.replication_seconds)
            same = [e.signature for e in old.memory.layout.entries] == [e.signature for e in layout.entries]
            if same and old.memory.fits(len(data) + CHECKSUM_BYTES):
                old.take(plain, data, then=self._copy_to_neighbor)
                self._blocked = time.monotonic() - since
                return
        new = self._use(Snapshots.create(self.client, layout, 2 * len(data) + RECORD_HEADROOM))
        new.take(plain, data, wait=True)
        self.put([new.memory.descriptor])
        new.in_background(self._copy_to_neighbor)
        if old is not None:
            old.memory.close()

    def _copy_to_neighbor(self) -> None:
        """Runs in the snapshot's thread."""
        if self.asks_for_copies:
            try:
                error = self._request_copy()
            except ConnectionError:  # the new connection has gone to the old keeper, which was still dying
                error = self._request_copy()
            self._copy_errors = [*self._copy_errors[-MAX_FAILED_COPIES:], error] if error else []

    def _request_copy(self) -> str | None:
        try:
            return self.client.copy(self.name)
        except ConnectionError:
            snapshots = self.snapshots
            if snapshots is None:  # the store is being closed
                raise
        # The keeper has crashed. This rank still has the memory, and gives it to the next one.
        self.client.reconnect(NEW_KEEPER_TIMEOUT)
        self.put([snapshots.memory.descriptor])
        return self.client.copy(self.name)

    def close(self) -> None:
        """Waits for the running snapshot, and closes the descriptor."""
        if self.snapshots is not None:
            snapshots = self.snapshots
            self.snapshots = None
            try:
                snapshots.finish()
            finally:
                snapshots.memory.close()
