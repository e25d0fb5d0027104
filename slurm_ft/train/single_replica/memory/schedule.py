"""Decides at which training steps a snapshot is taken, and on how many nodes it fits. It needs no torch.

Nobody can tell what a snapshot slows down: the update that waits for its copy to the host, the collectives that share
its link, or the data loader that shares its cores. But it can cost no more than its whole duration, until its copy has
arrived. So by default, that duration sets the pause before the next one.

The ranks decide at *meetings*, where they combine their `SnapshotStatus`. All decisions follow from that and from
counts of steps, never from a rank's own clock. So they are equal in all ranks, including the step of the next meeting.

Each ordinary checkpoint starts the pause again, and after two checkpoints without a snapshot the keepers free the
memory. A restart in the same job keeps the measured duration. A first snapshot that is slower than assumed is measured
once more.

Snapshots take at most half of a node's free memory. Before any rank allocates, all decide together what fits: four
times the node's share of the state, twice the share without copies on another node, or nothing.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import NamedTuple

from slurm_ft.keeper.protocol import Room
from slurm_ft.util.units import format_bytes

PAUSE_FACTOR = 250
"""Snapshots take at most 0.4% of the time. That leaves room for the meetings within 0.5%."""
ASSUMED_BYTES_PER_SECOND = 2e9
"""Gives the duration of a rank's snapshot until one has been measured. It is about that of one TCP stream."""
MAX_STEPS_BETWEEN_MEETINGS = 100
"""Limits the effect of a step time that no longer holds."""
SUPERSEDING_CHECKPOINTS = 2
"""This many checkpoints without a snapshot between them show that snapshots are the rarer ones. The first of them is
also complete in all ranks by then."""

Fingerprints = dict[str, int]
"""The fingerprints of a rank's replicated tensors (contents.py), by their process group."""

SLOTS = 2
"""A rank's buffers on each node that holds its snapshots: the last one that is safe, and the next."""


def are_equal(ranks: list[Fingerprints]) -> bool:
    """Returns whether the ranks of each group have the same tensors. An optimizer may let its replicas drift apart."""
    first: Fingerprints = {}
    return all(first.setdefault(key, value) == value for rank in ranks for key, value in rank.items())


class SnapshotStatus(NamedTuple):
    """What a rank, or all ranks, bring to a meeting. Times are in seconds.

    Attributes:
        running: For how long the last snapshot, or the allocation, has been under way. None once it has ended.
        unconfirmed: The name of the last snapshot, until a meeting has seen it end. "" if the ranks differ.
        duration: How long that snapshot has taken.
        since_snapshot: The time since its end, or since the training's first step.
        since_checkpoint: The time since the last ordinary checkpoint.
        checkpoints: The number of ordinary checkpoints since the last snapshot.
        step_seconds: The mean time of a step since the last meeting, or 0.
        fingerprints: A rank's fingerprints of the last snapshot.
        has_drifted: Whether the fingerprints differ between the ranks, which makes that snapshot unusable.
        error: Why no snapshot can be taken any more.
        copy_error: Why the last snapshot is not on a second node.
    """

    running: float | None = None
    unconfirmed: str = ""
    duration: float = 0.0
    since_snapshot: float = 0.0
    since_checkpoint: float = math.inf
    checkpoints: int = 0
    step_seconds: float = 0.0
    fingerprints: Fingerprints | None = None
    has_drifted: bool = False
    error: str = ""
    copy_error: str = ""

    @staticmethod
    def of_all(ranks: list[SnapshotStatus]) -> SnapshotStatus:
        names = {rank.unconfirmed for rank in ranks}
        return SnapshotStatus(
            running=max((rank.running for rank in ranks if rank.running is not None), default=None),
            unconfirmed=names.pop() if len(names) == 1 else "",
            duration=max(rank.duration for rank in ranks),
            since_snapshot=min(rank.since_snapshot for rank in ranks),
            since_checkpoint=min(rank.since_checkpoint for rank in ranks),
            checkpoints=max(rank.checkpoints for rank in ranks),  # a script may save in one rank
            step_seconds=max(rank.step_seconds for rank in ranks),
            has_drifted=not are_equal([rank.fingerprints or {} for rank in ranks]),
            error=next((rank.error for rank in ranks if rank.error), ""),
            copy_error=next((rank.copy_error for rank in ranks if rank.copy_error), ""),
        )


class SnapshotSchedule:
    """The steps at which the ranks meet and take snapshots.

    With `every`, each multiple of it gets a snapshot, for which training waits if need be. Otherwise no step waits.
    """

    def __init__(self, every: int | None) -> None:
        self.every = every
        self.duration = 0.0
        """The duration of the last snapshot, or an estimate."""
        self.fastest: float | None = None
        """The shortest duration that has been measured."""
        self.commits = 0
        self._best_case = 0.0  # the duration that a snapshot may have if nothing disturbs it
        self._next_meeting: float = 0  # a count of commits

    @property
    def pause(self) -> float:
        return PAUSE_FACTOR * self.duration

    def estimate(self, size: int, measured: float | None) -> None:
        """Sets the initial duration: as `measured` in an earlier attempt, or else from the largest rank's bytes."""
        self.fastest = measured
        self.duration = size / ASSUMED_BYTES_PER_SECOND if measured is None else measured
        self._best_case = self.duration

    def measure(self, status: SnapshotStatus) -> None:
        """Records the duration of a snapshot that has ended. If its copy has failed, that is only a lower bound."""
        if status.copy_error:
            self.duration = max(self.duration, status.duration)
        else:
            is_first = self.fastest is None
            self.duration = status.duration
            self.fastest = status.duration if self.fastest is None else min(self.fastest, status.duration)
            self._best_case = min(self._best_case, self.fastest) if is_first else self.fastest

    def is_promised(self, step: int) -> bool:
        return self.every is not None and step % self.every == 0

    def is_meeting_due(self, step: int) -> bool:
        """Returns whether the ranks must meet for the next commit, whose step is `step`."""
        return self.is_promised(step) or self.commits >= self._next_meeting

    def meet_next_step(self) -> None:
        self._next_meeting = self.commits + 1

    def decide(self, step: int, status: SnapshotStatus) -> bool:
        """Returns whether the commit of `step` takes a snapshot, and sets the next meeting."""
        if status.running is not None:
            self._meet_in(status.running / 2, status)
            return False
        if self.every is not None:
            self._next_meeting = math.inf
            return self.is_promised(step)
        # A checkpoint does the job of a snapshot. But one slow copy must not let the checkpoints win for good.
        pause_after_checkpoint = PAUSE_FACTOR * self._best_case
        remaining = max(self.pause - status.since_snapshot, pause_after_checkpoint - status.since_checkpoint)
        self._meet_in(remaining, status)
        return remaining <= 0

    def _meet_in(self, seconds: float, status: SnapshotStatus) -> None:
        steps = math.ceil(seconds / status.step_seconds) if status.step_seconds else 1
        self._next_meeting = self.commits + min(max(steps, 1), MAX_STEPS_BETWEEN_MEETINGS)


class MemoryRequest(NamedTuple):
    """The bytes of one rank's snapshot, and the memory of its node."""

    host: str
    size: int
    room: Room


class MemoryBudget(NamedTuple):
    """The number of nodes on which each snapshot fits.

    `shortage` says why there are fewer copies than the run would keep. 0 copies means no snapshots.
    """

    copies: int
    shortage: str = ""


def decide_budget(requests: list[MemoryRequest]) -> MemoryBudget:
    """Returns the most copies that take at most half of the free memory of every machine."""
    shortage = ""
    for copies in range(min(request.room.copies for request in requests), 0, -1):
        problem = _shortage(requests, copies)
        if not problem:
            return MemoryBudget(copies, shortage)
        shortage = problem
    return MemoryBudget(0, shortage)


def _shortage(requests: list[MemoryRequest], copies: int) -> str:
    """Returns why this many copies do not fit, or "" if they do."""
    shares: Counter[str] = Counter()
    for request in requests:
        shares[request.host] += request.size
    incoming = (copies - 1) * max(shares.values())  # any node may become the neighbor of the largest
    machines: dict[str, dict[str, Room]] = {}
    for request in requests:
        machines.setdefault(request.room.machine, {})[request.host] = request.room
    for rooms in machines.values():
        of_other_trainings = sum(room.held - room.reusable for room in rooms.values())
        needed = of_other_trainings + sum(SLOTS * (shares[host] + incoming) for host in rooms)
        free = min(room.available for room in rooms.values()) + sum(room.held for room in rooms.values())
        if 2 * needed > free:
            limit = f"more than half of its free memory ({format_bytes(free)})"
            return f"they need {format_bytes(needed)} on {min(rooms)}, {limit}"
    return ""
