"""The rule that gives replicas one history: the newest committed state stays in force while a replica holds it.

A quorum that lacks all holders must not commit a step that they have passed. Its members wait, and heal once a holder
joins them. controller/lighthouse/held_back.py limits that wait, and controller/checkpoints/final_save.py keeps the
holders until the last state is on disk.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from slurm_ft.core.state import Replica, RunState


@dataclass(frozen=True)
class Proposal:
    """Replica `sender` wants to commit sync step `step` with the replicas in `quorum`.

    `hands_over` says that any of them can write the final model. Otherwise the script may leave that to replica 0.
    """

    sender: int
    step: int
    quorum: frozenset[int]
    is_minority: bool
    hands_over: bool


def newer_holders(proposal: Proposal, peers: Collection[int], state: RunState) -> list[Replica]:
    """Returns the replicas whose state forbids the commit, newest first. The `peers` run or have finished."""
    # A quorum whose own member has been further has rolled back on purpose.
    reached = max(proposal.step, *(state.replicas[number].sync_steps for number in {proposal.sender, *proposal.quorum}))
    outsiders = (state.replicas[number] for number in peers if number not in proposal.quorum)
    ahead = (replica for replica in outsiders if replica.held_steps > reached)
    holders = (replica for replica in ahead if not _may_repeat(proposal, replica, state))
    return sorted(holders, key=lambda replica: -replica.held_steps)


def _may_repeat(proposal: Proposal, holder: Replica, state: RunState) -> bool:
    """Returns whether the sender may be the only one left to write a result, because the holder has gone without."""
    # The Lighthouse grants a minority its quorum only when the other Managers have stopped their heartbeats.
    may_have_shut_down = proposal.is_minority and not proposal.hands_over and not holder.unreachable
    if state.writes.final_ids or not (holder.has_finished or may_have_shut_down):
        return False
    sender = state.replicas[proposal.sender]
    has_missed_last_step = holder.committed == proposal.step
    has_started_late = sender.committed is None and sender.failure is None
    return has_missed_last_step or has_started_late or (holder.has_finished and sender.id in state.held_writers)


def describe(holder: Replica) -> str:
    return f"replica {holder.id} has a newer state (sync step {holder.held_steps - 1}), and is not in this quorum"


def is_last_holder(replica: Replica, state: RunState) -> bool:
    """Returns whether work would be lost with the replica. A peer that is one sync step behind still has its own."""
    donors = (peer for peer in state.replicas if peer.is_donor and peer.id != replica.id)
    return not (state.uses_torchft and any(peer.sync_steps + 1 >= replica.sync_steps for peer in donors))
