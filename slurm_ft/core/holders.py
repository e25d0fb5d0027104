"""The rule that gives replicas one history: the newest committed state stays in force while a replica holds it.

A quorum that lacks all holders must not commit a step that they have passed. Its members wait, and heal once a holder
joins them. controller/lighthouse/held_back.py limits that wait, and controller/checkpoints/final_save.py keeps the
holders until the last state is on disk.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from slurm_ft.core import results
from slurm_ft.core.state import RANKS_RUN, FinalModel, Replica, RunState, State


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

    def members(self, state: RunState) -> list[Replica]:
        """Returns the sender and the other replicas of its quorum."""
        return [state.replicas[number] for number in {self.sender, *self.quorum}]


def newer_holders(proposal: Proposal, peers: Collection[int], state: RunState) -> list[Replica]:
    """Returns the replicas whose state forbids the commit, newest first. The `peers` run or have finished."""
    holders = (replica for replica in _ahead(proposal, peers, state) if not _may_repeat(proposal, replica, state))
    return sorted(holders, key=lambda replica: -replica.held_steps)


def repeated_steps(proposal: Proposal, peers: Collection[int], state: RunState) -> int:
    """Returns how many sync steps of peers that have left the training the sender may train again."""
    gone = (replica for replica in _ahead(proposal, peers, state) if replica.has_left or replica.has_finished)
    return max((replica.held_steps - proposal.step for replica in gone), default=0)


def describe_repetition(replica: int, verb: str, sync_steps: int) -> str:
    steps = "sync step" if sync_steps == 1 else f"{sync_steps} sync steps"
    return f"replica {replica} {verb} the last {steps} again, without the peers that had finished"


def _ahead(proposal: Proposal, peers: Collection[int], state: RunState) -> list[Replica]:
    """Returns the peers outside the quorum that hold a newer state than it has."""
    # A quorum whose own member has been further has rolled back on purpose.
    furthest_member = max(member.sync_steps for member in proposal.members(state))
    reached = max(proposal.step, furthest_member)
    outsiders = (state.replicas[number] for number in peers if number not in proposal.quorum)
    return [replica for replica in outsiders if replica.held_steps > reached]


def _may_repeat(proposal: Proposal, holder: Replica, state: RunState) -> bool:
    """Returns whether the sender may be the only one left to write a result, because the holder has gone without."""
    if state.writes.final_ids:
        return False
    if holder.has_finished:
        sender = state.replicas[proposal.sender]
        return _has_missed_only_last_step(proposal, holder, state) or _may_train_again(sender, state)
    if holder.has_left and not proposal.hands_over:
        # A holder that has only left may be about to save the result, which a longer second history would overwrite.
        return _has_missed_only_last_step(proposal, holder, state)
    return False


def _has_missed_only_last_step(proposal: Proposal, holder: Replica, state: RunState) -> bool:
    """Returns whether the quorum proposes the holder's last sync step, and has the same history up to it."""
    if holder.committed != proposal.step:
        return False
    return not any(results.is_overruled(member, state) for member in proposal.members(state))


def _may_train_again(replica: Replica, state: RunState) -> bool:
    """Returns whether the replica may train the steps that its finished peers have already trained."""
    trains_since_finish = state.first_done is not None and replica.since >= state.first_done
    has_started_late = (replica.committed is None or trains_since_finish) and replica.failure is None
    if has_started_late:
        return _lacks_result(state)
    return may_finish_alone(replica, state)


def _lacks_result(state: RunState) -> bool:
    return not state.writes.final_ids and not results.exists(state)


def may_finish_alone(replica: Replica, state: RunState) -> bool:
    """Returns whether the replica may train all steps that it has missed, because the run would have no result.

    That is a replica 0 with a state of this training, or a member of a quorum with replica 0 that we have held back.
    """
    is_first_with_state = replica.id == 0 and _has_state_of_training(replica)
    is_writer = is_first_with_state or replica.id in state.held_writers
    return is_writer and _lacks_result(state)


def _has_state_of_training(replica: Replica) -> bool:
    if replica.healed_steps > 0:
        return True
    # A restart without a heal may have begun at step 0.
    return replica.committed is not None and replica.failure is None


def may_join_first(replica: Replica, state: RunState) -> bool:
    """Returns whether the replica may train with a replica 0 that finishes after its peers.

    A replica that has started late may, so that replica 0 gets a quorum if `min_replicas` is above 1.
    """
    first = state.replicas[0]
    first_trains_on = first.state in RANKS_RUN and may_finish_alone(first, state)
    return first_trains_on and _may_train_again(replica, state)


def has_finished(replica: Replica, state: RunState) -> bool:
    """Returns whether the replica has reached the end of the training."""
    if replica.has_finished:
        return True
    # A replica that exits during a stop counts as stopped, also if it has reached the final save.
    return replica.id in state.left and bool(state.writes.final_writer)


def outdated_for_good(state: RunState) -> set[int]:
    """Returns the replicas that are behind a finished one, and have no result to write."""
    final_steps = max((replica.sync_steps for replica in state.replicas if has_finished(replica, state)), default=0)
    behind = [replica for replica in state.replicas if replica.sync_steps < final_steps]
    if state.writes.final_ids:
        return {replica.id for replica in behind}
    outdated = set()
    for replica in behind:
        is_far_behind = replica.sync_steps + 1 < final_steps or results.is_overruled(replica, state)
        if is_far_behind and not _may_train_again(replica, state):
            outdated.add(replica.id)
    return outdated


def final_model_for(replica: Replica, state: RunState) -> FinalModel | None:
    """Returns the model that the replica must load to run the rest of its script, now that its peers have finished.

    Only replica 0 does so, because scripts write their own files there. It commits nothing, so the history stays one.
    """
    model = state.final_model
    if model is None or replica.id != 0:
        return None
    waits_for_peers = replica.state in RANKS_RUN and not state.stop
    if not waits_for_peers or not state.training_is_finished:
        return None
    is_behind = max(replica.sync_steps, replica.healed_steps) < model.sync_steps
    peers_trained_on = any(peer.sync_steps > model.sync_steps for peer in state.replicas)
    if is_behind and not peers_trained_on:
        return model
    return None


def has_missed_checkpoint(proposal: Proposal, state: RunState) -> bool:
    """Returns whether a restart would give the sender a newer state, and lose no work of its quorum.

    Only a checkpoint from after its start counts, because a script may choose an older one on purpose, or load none.
    """
    saved = state.saved_state
    if saved is None or proposal.step >= saved.sync_steps:
        return False
    members = proposal.members(state)
    if any(member.committed is not None for member in members):
        return False
    return all(saved.attempts.get(member.id) == member.attempt for member in members)


def describe(holder: Replica) -> str:
    return f"replica {holder.id} has a newer state (sync step {holder.held_steps - 1}), and is not in this quorum"


def is_last_holder(replica: Replica, state: RunState, leaving: Collection[int] = ()) -> bool:
    """Returns whether work would be lost with the replica and those that are `leaving` too.

    A peer that is one sync step behind still has its own. But it must not replace a writer of the final model, which
    may only be cut off, and would later write another result to the same URL.
    """
    if not state.uses_torchft:
        return True
    lag = 0 if _writes_final_model(replica, state) else 1
    staying = (peer for peer in state.replicas if peer.id != replica.id and peer.id not in leaving)
    return not any(peer.is_donor and peer.sync_steps + lag >= replica.sync_steps for peer in staying)


def _writes_final_model(replica: Replica, state: RunState) -> bool:
    writes = state.writes.active({replica.id: replica.attempt})
    return any(write.replica == replica.id and write.data.get("final") for write in writes)


def is_needed_as_donor(replica: Replica, state: RunState, leaving: Collection[int] = ()) -> bool:
    """Returns whether it is the last holder among several torchft replicas."""
    is_synced_with_peers = state.uses_torchft and len(state.replicas) > 1 and replica.state is State.TRAINING
    return is_synced_with_peers and is_last_holder(replica, state, leaving)
