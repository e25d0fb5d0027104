"""Decides when a training takes snapshots (snapshots.py), and restores one after a restart."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

import torch

from slurm_ft.keeper.client import KeeperClient
from slurm_ft.keeper.memory_format import COPIES
from slurm_ft.keeper.protocol import close_all
from slurm_ft.train.recovery.candidate import SNAPSHOT, Candidate
from slurm_ft.train.recovery.memory.mapping import KeptMemory
from slurm_ft.train.recovery.memory.snapshots import Snapshot, Snapshots, copy, readable
from slurm_ft.train.recovery.memory.store import RECORD_HEADROOM, StateStore
from slurm_ft.train.runtime import collectives
from slurm_ft.train.state.codec import encode
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.shards import local
from slurm_ft.train.state.tensor_layout import plan
from slurm_ft.train.state.training_state import BUFFER, TrainingState, sharded

MAX_OVERHEAD = 0.02
MULTI_RANK_INTERVAL = 32
"""Training steps between snapshots in a replica with several ranks, which must all use the same interval."""
MAX_INTERVAL = 4096
CHECKSUM_BYTES = 64


class SnapshotSchedule:
    """Decides when a snapshot is due. Unless the interval is fixed, it is a power of two that adapts to the cost."""

    def __init__(self, every: int | None, ranks: int = 1) -> None:
        self._fixed = every if every is not None else (MULTI_RANK_INTERVAL if ranks > 1 else None)
        self.single_rank = ranks == 1
        self._step_seconds = 0.0
        self._last: float | None = None
        self.interval = self._fixed or 1

    @property
    def longest(self) -> int:
        """The most training steps between two snapshots, or 0 if the interval only follows their cost."""
        return self._fixed or 0

    def record_step(self, now: float) -> None:
        """Records the end of a training step. The step time is smoothed, so that one long wait for a peer has little
        effect."""
        if self._last is not None:
            elapsed = now - self._last
            self._step_seconds = elapsed if not self._step_seconds else 0.9 * self._step_seconds + 0.1 * elapsed
        self._last = now

    def record_cost(self, seconds: float, replication_seconds: float = 0.0) -> None:
        """Adapts the interval to a snapshot that took `seconds`, counting its background time in full.

        The interval also covers `replication_seconds`, the time that copying a snapshot to a neighbor node takes.
        """
        if self._fixed or not self._step_seconds:
            return
        self.interval = 1
        while (
            self.interval < MAX_INTERVAL
            and max(seconds / MAX_OVERHEAD, replication_seconds) > self._step_seconds * self.interval
        ):
            self.interval *= 2

    def due(self, step: int) -> bool:
        return step % self.interval == 0


class AgreedSchedule(SnapshotSchedule):
    """An adaptive schedule for ranks that can use collectives. They follow the slowest one."""

    def __init__(self) -> None:
        super().__init__(None)
        self.single_rank = collectives.replica().size == 1
        self._next = 0

    @property
    def longest(self) -> int:
        return MULTI_RANK_INTERVAL

    def due(self, step: int) -> bool:
        return step >= self._next

    def agree(self, step: int) -> None:
        """Follows each training step in all ranks, also in those that have lost their keeper."""
        if self.due(step):
            self._next = step + min(max(collectives.replica().gather(self.interval)), MULTI_RANK_INTERVAL)


class SnapshotStore(StateStore):
    """Takes the snapshots of a training, and restores one after a restart."""

    def __init__(
        self,
        client: KeeperClient,
        name: str,
        sources: TrainingState,
        digest: str,
        reasons: list[str],
        schedule: SnapshotSchedule,
    ) -> None:
        super().__init__(client, name, sources, digest, reasons)
        self.schedule = schedule
        self.snapshots: Snapshots | None = None
        self.available: list[Snapshot] = []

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
        self.snapshots = Snapshots(memory)
        # Several ranks need both to find a common step.
        self.available = readable(memory, newest_only=self.schedule.single_rank)
        if not self.available:
            self.reasons.append("there is no valid snapshot")
        return [Candidate(SNAPSHOT, int(s.record["step"]), str(s.record["mark"])) for s in self.available]

    def restore(self, candidate: Candidate) -> dict[str, Any]:
        """Copies a snapshot into the training's tensors, discards any newer one, and returns its record."""
        chosen = next(
            s for s in self.available if (s.record["step"], s.record["mark"]) == (candidate.step, candidate.status)
        )
        own = self.sources.tensors()
        saved = chosen.tensors()
        for entry in chosen.memory.layout.entries:
            if entry.name in own:
                copy(local(own[entry.name]).detach(), saved[entry.name])
            else:
                self.sources.add_optimizer_tensor(entry, saved[entry.name].clone(), to_device=True)
        # A newer snapshot would not match those that other ranks take when they repeat its steps. This store
        # invalidates it, and the next snapshot reuses its bank.
        chosen.memory.word = chosen.number
        return chosen.record

    def invalidate(self) -> None:
        """Invalidates the snapshots when training resumes from another source, because their steps may be repeated."""
        if self.snapshots is not None:
            self.snapshots.memory.word = 0

    def begin(self) -> None:
        """Waits until the tensors are copied, so that the caller may write them."""
        if self.snapshots is not None:
            self.snapshots.wait_copied()

    def due(self, step: int) -> bool:
        """Returns whether to take a snapshot. Call it once per training step."""
        self.schedule.record_step(time.monotonic())
        return self.schedule.due(step) or self.snapshots is None

    def commit(self, tensors: Mapping[str, torch.Tensor], record: dict[str, Any]) -> None:
        """Starts a snapshot. Waits for it if it needs a new segment: the first time, and after the layout has
        changed."""
        plain = {n: local(t).clone() if n.startswith(BUFFER) else local(t) for n, t in tensors.items()}
        layout = plan(plain, sharded(tensors))
        if self.snapshots is not None:
            self.snapshots.finish()
            self.schedule.record_cost(self.snapshots.seconds, self.snapshots.memory.replication_seconds)
            memory = self.snapshots.memory
            same = [e.signature for e in memory.layout.entries] == [e.signature for e in layout.entries]
            if same and memory.fits(len(encode(record)) + CHECKSUM_BYTES):
                self.snapshots.take(plain, record)
                return
        old = self.snapshots
        self.snapshots = Snapshots.create(self.client, layout, 2 * len(encode(record)) + RECORD_HEADROOM)
        self.snapshots.take(plain, record, wait=True)
        self.put([self.snapshots.memory.descriptor])
        if old is not None:
            old.memory.close()

    def close(self) -> None:
        """Waits for the running snapshot, and closes the descriptor."""
        if self.snapshots is not None:
            snapshots = self.snapshots
            self.snapshots = None
            try:
                snapshots.finish()
            finally:
                snapshots.memory.close()
