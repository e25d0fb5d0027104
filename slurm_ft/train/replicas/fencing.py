"""The rank's side of fencing, which gives each sync step one result.

Lineage. torchft heals a replica only if its step is behind, so two different results of one step would both survive.
Ranks therefore send the Lighthouse a version instead of the step: the step, then the ID of the quorum that committed
it. torchft's own comparison now heals every replica whose state differs from the newest, without extra messages.

Confirmation. The Lighthouse forms a quorum from whoever asks: from restarted replicas while the one with the newest
state evaluates, or from those that an isolated head node can reach. So a quorum that lacks a replica makes its first
commit only after the controller has confirmed it (controller/lighthouse/confirmations.py). A majority that has kept
training goes on if the controller does not answer.

State from a checkpoint has no quorum ID, so it yields to a running replica at the same step. The Lighthouse's status
page shows step 12 of quorum 3 as 12000000003. If another head has taken over, no confirmation comes: the replica
discards the step, and joins the new Lighthouse.
"""

from __future__ import annotations

import math
import os
import queue
import time
import uuid
from collections.abc import Mapping
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from slurm_ft import env
from slurm_ft.core.vote_errors import StepRejected
from slurm_ft.train.patches.torchft_internals import ClientProxy
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.timeouts import default_timeouts

if TYPE_CHECKING:
    from slurm_ft.wire.rank_packets import Confirm

BASE = 10**9
"""Decimal, so that the step stays readable on the Lighthouse's status page."""
OLDEST = -(BASE**2)
"""A version below every initial one."""
RESEND_INTERVAL = 0.5
"""Also the pause after a refusal, because each failed vote starts a new quorum."""
MAJORITY_PATIENCE = 3.0
"""Seconds for which a majority that has kept training waits for a silent controller."""
NO_REPLY = "the controller did not confirm this quorum"

_replies: dict[str, queue.SimpleQueue[Mapping[str, Any]]] = {}


def version(step: int, lineage: int) -> int:
    """Encodes a sync step and its lineage as one number.

    At step 0 the result is negative or 0, by which torchft recognizes the start of training.
    """
    return step * BASE + lineage % BASE if step else min(lineage, 0)


def _initial_lineage() -> int:
    """Returns a lineage of step 0 that no other start of a replica has.

    Among equal versions, torchft's `init_sync` gives rank i the state and first gradient of replica i, so the ranks of
    a replica differ permanently. With distinct versions, all ranks take those of one replica.
    """
    return -(int(os.environ.get(env.ATTEMPT, 1)) * BASE + int(os.environ.get(env.REPLICA, 0)))


def step_of(value: int) -> int:
    """Returns the step of a version. A plain step is returned unchanged."""
    step = value // BASE if value >= BASE else value
    return max(0, step)  # the versions of step 0 may be negative


class Quorum:
    """torchft's QuorumResult, with the newest version split into `max_step` and `lineage`."""

    max_step: int
    lineage: int

    def __init__(self, result: Any) -> None:
        self._result = result
        self.max_step, self.lineage = divmod(result.max_step, BASE) if result.max_step > 0 else (0, result.max_step)
        self.received = time.monotonic()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._result, name)


class FencedClient(ClientProxy):
    """Wraps torchft's ManagerClient. `majority` is the smallest quorum that no partition can form twice."""

    def __init__(self, client: Any, majority: int, ranks: int) -> None:
        super().__init__(client)
        self._majority = majority
        self._ranks = ranks
        self._confirmed: int | None = None
        self._replicas = int(os.environ.get(env.NUM_REPLICA_GROUPS) or majority)
        self._has_committed = False
        self.was_refused = False
        """Whether the controller has refused this replica since its last commit. Only rank 0 knows."""
        self.is_partly_healed = False
        """Whether the last heal has failed in only some ranks, so that the replica has no usable state."""
        self.hands_over = False
        """Whether any replica can write the final model (final_save.py)."""
        self.lineage = 0
        """The quorum that committed this rank's state; 0 if unknown, as for a checkpoint."""

    def request_quorum(self, *, step: int, **options: Any) -> Quorum:
        """Requests a quorum with the version of this rank's state in place of its step."""
        is_untrained = not step and not self.lineage
        if is_untrained and options["init_sync"] and self._ranks > 1:
            self.lineage = _initial_lineage()
        own = version(step, self.lineage)
        if self.is_partly_healed:  # torchft takes the version of one rank for all, which could make this a donor
            own = OLDEST if options["init_sync"] else 0
        self.quorum = Quorum(super().request_quorum(step=own, **options))
        return self.quorum

    @property
    def _needs_confirmation(self) -> bool:
        return bool(self.quorum.replica_world_size < self._replicas and self._confirmed != self.quorum.quorum_id)

    @property
    def _has_kept_training(self) -> bool:
        """Whether this rank's state comes from a running training, and not from a checkpoint."""
        if self._has_committed and not self.was_refused:
            return True
        return bool(self.quorum.lineage > 0 and self.quorum.heal)

    def should_commit(self, rank: int, step: int, vote: bool, timeout: timedelta) -> bool:
        """Casts this rank's vote, or a veto if the quorum must not commit. Returns whether the step is committed."""
        # Any rank can veto, so rank 0 asks for the whole replica. It must vote before the others time out.
        if vote and rank == 0 and self._needs_confirmation:
            limit = default_timeouts().get("timeout", 60.0)
            if reason := self._ask_controller(step, min(timeout.total_seconds(), limit) / 2):
                print(f"slurm-ft: step {step} is not committed: {reason}", flush=True)
                progress.report_vote_error(StepRejected(reason))
                vote = False
            else:
                self._confirmed = self.quorum.quorum_id
        committed = bool(self.inner.should_commit(rank, step, vote, timeout=timeout))
        if committed:
            self.lineage = self.quorum.quorum_id % BASE
            self._has_committed = True
            self.was_refused = False
            self.is_partly_healed = False
        return committed

    def _ask_controller(self, step: int, timeout: float) -> str:
        """Asks the controller to confirm the quorum, and records a refusal. Returns why it must not commit, or ''."""
        is_minority = self.quorum.replica_world_size < self._majority
        may_commit_without_reply = not is_minority and self._has_kept_training
        patience = MAJORITY_PATIENCE if may_commit_without_reply else math.inf
        reason = refusal(self.quorum, step, timeout, patience, is_minority, self.hands_over)
        if reason == NO_REPLY:
            return "" if may_commit_without_reply else reason
        self.was_refused = bool(reason)
        return reason


def refusal(
    quorum: Quorum,
    step: int,
    timeout: float,
    patience: float = math.inf,
    is_minority: bool = True,
    hands_over: bool = False,
) -> str:
    """Asks the controller whether `quorum` may commit sync step `step`. Returns why not, or ''.

    While the replica with a newer state is busy, this waits, so that a script does not spend its data on failed votes.
    `patience` limits the wait for a first reply.
    """
    channel = progress.channel()
    if channel is None:  # a process forked from the rank has no agent to ask
        return ""
    progress.COMMANDS["confirmed"] = _on_reply
    request = uuid.uuid4().hex
    question: Confirm = {
        "id": request,
        "is_minority": is_minority,
        "hands_over": hands_over,
        "received": quorum.received,
        "quorum_id": quorum.quorum_id,
        "step": step,
        "members": list(quorum.replica_ids),
    }
    began = time.monotonic()
    replies = _replies[request] = queue.SimpleQueue()  # filled by the thread that listens to the agent
    reason = ""
    try:
        while time.monotonic() - began < (timeout if reason else min(timeout, patience)):
            channel.send("confirm", **question)
            try:
                reply = replies.get(timeout=RESEND_INTERVAL)
            except queue.Empty:
                continue
            holder_has_moved = reason not in ("", reply["refusal"])
            reason = str(reply["refusal"])
            if reason:
                time.sleep(RESEND_INTERVAL)
            if holder_has_moved or not reply.get("wait"):
                return reason
        return reason or NO_REPLY
    finally:
        del _replies[request]


def _on_reply(packet: Mapping[str, Any]) -> None:
    if replies := _replies.get(packet["id"]):
        replies.put(packet)
