"""The rules by which a training replica hangs. They change nothing; training_watch.py applies them.

A replica moves when it reports a new training step or a commit, but not a failed vote. It hangs if it has not moved for
longer than both `hang_after` and FACTOR times its median step time, and one of these holds:

- A peer kept moving throughout the second half of that time. If all replicas stall together, they may be waiting for
  data or a checkpoint, and a restart would lose their state. A peer that has only just resumed proves nothing. A
  replica that waits for a quorum is exempt, since its peers may be in a long sync interval.
- A peer is waiting for a quorum that this replica has not asked to join, or has stopped waiting for it
  (controller/detect/quorum_waits.py).
- It is the only replica still training, and GRACE_FACTOR times `hang_after` has passed.
- All replicas have stalled for that long. They are deadlocked, and the one that stalled first is restarted.

The first two do not count a pause that the torchft peers have shared (shared_pauses.py). Only the last applies to a
replica that keeps voting: failed_votes.py and controller/detect/links.py find the one at fault.

The last torchft replica with the newest state gets the outage timeout, up to GRACE_FACTOR times `hang_after`. It gets
the latter while its peers are still in their first start.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from slurm_ft.core import holders
from slurm_ft.core.shared_pauses import SharedPauses
from slurm_ft.core.state import RunState
from slurm_ft.core.step_times import StepTimes
from slurm_ft.core.timeouts import GRACE_FACTOR
from slurm_ft.util.statistics import median

FACTOR = 20.0
"""A replica may stall for this many median step times, which is far more than healthy steps vary."""


def hang_timeout(times: StepTimes, peers: Iterable[StepTimes], hang_after: float) -> float:
    """Returns how many seconds a replica may stall. Uses the peers' step times if it has too few of its own."""
    usual = times.usual
    if not usual:
        usual = [seconds for peer in peers for seconds in peer.usual]
    if not usual:
        return GRACE_FACTOR * hang_after
    return max(hang_after, FACTOR * median(usual))


@dataclass(frozen=True)
class Stall:
    """What is known about one training replica since its last move, however recent that is.

    Attributes:
        replica: Its number.
        times: Its recent step times.
        seconds: The time since that move.
        is_stepless: It is saving or evaluating, so no training step is expected now.
        is_waiting: All its ranks have asked for a quorum.
        is_awaited: It keeps a quorum or the end of the job waiting.
    """

    replica: int
    times: StepTimes
    seconds: float
    is_stepless: bool
    is_waiting: bool
    is_awaited: bool


@dataclass(frozen=True)
class StallLimits:
    """How many seconds replicas may stall, given the step times of all of them."""

    hang_after: float
    all_times: Collection[StepTimes]

    @property
    def long(self) -> float:
        """The timeout for a stall that may well be intended."""
        return GRACE_FACTOR * self.hang_after

    def usual(self, stall: Stall) -> float:
        """Returns the timeout for one training step of this replica."""
        return hang_timeout(stall.times, self.all_times, self.hang_after)

    def is_overdue(self, stall: Stall) -> bool:
        """Returns whether the stall has exceeded its timeout, whoever is at fault."""
        if stall.seconds <= self.hang_after:  # no timeout is shorter
            return False
        if stall.is_stepless and stall.seconds <= self.long:
            return False
        return stall.seconds > self.usual(stall)


# --- Who is at fault -------------------------------------------------------------------------------------------------


def at_fault_alone(stalls: Sequence[Stall], limits: StallLimits) -> list[Stall]:
    """Returns the suspects of a run in which no peer trains or will rejoin."""
    overdue = [stall for stall in stalls if limits.is_overdue(stall)]
    return [stall for stall in overdue if stall.is_awaited or stall.seconds > limits.long]


def at_fault_among_peers(
    stalls: Sequence[Stall], limits: StallLimits, is_quorum_requested: bool, now: float
) -> list[Stall]:
    """Returns the overdue replicas that keep a quorum waiting, or whose peers have kept moving."""
    overdue = []
    healthy = []
    for stall in stalls:
        if limits.is_overdue(stall):
            overdue.append(stall)
        elif not stall.is_stepless:
            healthy.append(stall)

    def is_at_fault(stall: Stall) -> bool:
        if stall.is_waiting:
            return False
        if is_quorum_requested or stall.is_awaited:
            return True
        return any(peer.times.moves(now, stall.seconds / 2) for peer in healthy)

    return [stall for stall in overdue if is_at_fault(stall)]


def first_of_deadlock(stalls: Sequence[Stall], limits: StallLimits) -> Stall | None:
    """Returns the first replica to stall, if all have stalled for too long. Those that wait for a quorum come last."""
    for stall in stalls:
        if stall.seconds <= max(limits.long, limits.usual(stall)):
            return None
    return max(stalls, key=lambda stall: (not stall.is_waiting, stall.seconds), default=None)


# --- Who is spared nevertheless --------------------------------------------------------------------------------------


def without_shared_pauses(
    suspects: Sequence[Stall], limits: StallLimits, pauses: SharedPauses, state: RunState
) -> list[Stall]:
    """Spares the replicas that are within their timeout, not counting a pause that their peers have shared."""
    shared = pauses.shared({stall.replica: stall.times.moved_at for stall in suspects}, state)
    remaining = []
    for stall in suspects:
        usual_step = median(stall.times.usual) if stall.times.usual else 0.0
        pause = max(0.0, shared[stall.replica] - usual_step)
        if stall.seconds - pause > limits.usual(stall):
            remaining.append(stall)
    return remaining


def without_last_holder(
    suspects: Sequence[Stall], limits: StallLimits, outage_timeout: float, state: RunState
) -> list[Stall]:
    """Spares the replica whose restart would lose the newest state, until the outage timeout."""
    newest = max(suspects, key=lambda stall: (state.replicas[stall.replica].sync_steps, -stall.seconds))
    holder = state.replicas[newest.replica]
    leaving = {stall.replica for stall in suspects}
    is_needed = holder.sync_steps > 0 and holders.is_needed_as_donor(holder, state, leaving=leaving)

    # Peers that are only starting could not share its pause, and it would have been spared without them.
    peers = [replica for replica in state.replicas if replica.id != holder.id]
    is_first = all(peer.attempt <= 1 and peer.committed is None for peer in peers)
    limit = limits.long if is_first else min(outage_timeout, limits.long)
    if is_needed and newest.seconds < limit:
        return [stall for stall in suspects if stall is not newest]
    return list(suspects)
