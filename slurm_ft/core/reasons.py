"""Reason codes.

Events store a code in `reason_code`, beside the message in `why`. Logic reads only the code, so messages can be
reworded. Add a code here when a decision has to tell a new reason from the others.
"""

from __future__ import annotations

from enum import StrEnum


class Reason(StrEnum):
    """Why a run or a job step ends. The values are stored in the event log and must not change."""

    USER_STOP = "user_stop"  # `slurm-ft stop` or the stop file; not a signal
    PREEMPTED = "preempted"  # Slurm gives the nodes to another job
    NODES_LOST = "nodes_lost"  # nodes are down or faulty and no spare is left, so another job must go on
    PEERS_FINISHED = "peers_finished"  # another replica of a torchft run has finished the training
    MOVE = "move"  # the replica moves to spare nodes as planned
    LEAVE = "leave"  # the replica's job leaves the run
    RELAUNCH = "relaunch"  # the run starts again with another layout
    ROLLBACK = "rollback"  # all replicas go back to an earlier checkpoint
    UNPROTECTED = "unprotected"  # --require-protection, and a restart would start over
    REFUSED = "refused"  # a rank has found that it would not continue the same training
    DIVERGED = "diverged"  # the replicas have different weights, and cannot be healed
    SAME_BATCHES = "same_batches"  # the replicas of a new run train the same data
    MISTAKE = "mistake"  # the script would give a wrong result after a restart, or has begun to
    BAD_TRAINING = "bad_training"  # the training is to be rolled back, and cannot be
    OTHER = "other"


WRONG_TRAINING = frozenset({Reason.DIVERGED, Reason.SAME_BATCHES, Reason.MISTAKE, Reason.BAD_TRAINING})
"""A stop for these reasons overrides any other, and fails the run even if its replicas finish."""
