"""The rank's side of fencing, which gives each sync step one result.

Versions. torchft heals a replica only if its step is behind, so two different results of one step would both survive.
Ranks therefore send the Lighthouse a version instead of the step: the step, then the state's *lineage*, which is the ID
of the quorum that committed it. torchft's own comparison now heals every replica whose state differs from the newest,
without extra messages.

Confirmation. The Lighthouse forms a quorum from whoever asks: from restarted replicas while the one with the newest
state evaluates, or from those that an isolated head node can reach. So a quorum that lacks a replica makes its first
commit only after the controller has confirmed it (controller/lighthouse/confirmations.py). A majority that has kept
training goes on if the controller does not answer.

State from a checkpoint has no quorum ID, so it yields to a running replica at the same step. The Lighthouse's status
page shows step 12 of quorum 3 as 12000000003. If another head has taken over, no confirmation comes: the replica
discards the step, and joins the new Lighthouse.

A replica that commits just as it is frozen or cut off cannot report that, so its peers repeat the step. It is healed to
their result.
"""

from __future__ import annotations

import math
import os
import queue
import time
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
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

_replies: dict[str, queue.SimpleQueue[Mapping[str, Any]]] = {}
"""The controller's replies to each pending request, by its ID. The thread that listens to the agent adds them."""


# --- Versions --------------------------------------------------------------------------------------------------------


def version(step: int, lineage: int) -> int:
    """Encodes a sync step and its lineage as one number.

    At step 0 the result is negative or 0, by which torchft recognizes the start of training.
    """
    if not step:
        return min(lineage, 0)
    return step * BASE + lineage % BASE


def _initial_lineage() -> int:
    """Returns a lineage of step 0 that no other start of a replica has.

    Among equal versions, torchft's `init_sync` gives rank i the state and first gradient of replica i, so the ranks of
    a replica differ permanently. With distinct versions, all ranks take those of one replica.
    """
    attempt = int(os.environ.get(env.ATTEMPT, 1))
    replica = int(os.environ.get(env.REPLICA, 0))
    return -(attempt * BASE + replica)


def step_of(value: int) -> int:
    """Returns the step of a version. A plain step is returned unchanged."""
    if value >= BASE:
        return value // BASE
    return max(0, value)  # the versions of step 0 may be negative


class Quorum:
    """torchft's QuorumResult, with the newest version split into `max_step` and `lineage`."""

    max_step: int
    lineage: int

    def __init__(self, result: Any) -> None:
        self._result = result
        newest_version = result.max_step
        if newest_version > 0:
            self.max_step, self.lineage = divmod(newest_version, BASE)
        else:
            self.max_step = 0
            self.lineage = newest_version
        self.received = time.monotonic()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._result, name)


# --- Confirmation ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ConfirmationRequest:
    """Asks whether `quorum` may commit sync step `step`."""

    quorum: Quorum
    step: int
    is_minority: bool = True
    hands_over: bool = False
    """Whether any replica can write the final model (final_save.py)."""


@dataclass(frozen=True)
class Confirmed:
    """The quorum may commit."""


@dataclass(frozen=True)
class Refused:
    """The quorum must not commit."""

    reason: str


@dataclass(frozen=True)
class NoReply:
    """The controller has not answered in time."""


def request_confirmation(
    request: ConfirmationRequest, timeout: float, first_reply_timeout: float = math.inf
) -> Confirmed | Refused | NoReply:
    """Sends the request to the controller, and blocks until its answer is final or a timeout expires.

    A refusal is not final while the replica with a newer state is busy. This waits for that replica, so that a script
    does not spend its data on failed votes.
    """
    channel = progress.channel()
    if channel is None:  # a process forked from the rank has no agent to ask
        return Confirmed()
    progress.COMMANDS["confirmed"] = _on_reply
    request_id = uuid.uuid4().hex
    packet: Confirm = {
        "id": request_id,
        "is_minority": request.is_minority,
        "hands_over": request.hands_over,
        "received": request.quorum.received,
        "quorum_id": request.quorum.quorum_id,
        "step": request.step,
        "members": list(request.quorum.replica_ids),
    }
    _replies[request_id] = queue.SimpleQueue()
    try:
        return _send_until_answered(channel, packet, timeout, first_reply_timeout)
    finally:
        del _replies[request_id]


def _send_until_answered(
    channel: progress.Channel, packet: Confirm, timeout: float, first_reply_timeout: float
) -> Confirmed | Refused | NoReply:
    replies = _replies[packet["id"]]
    began = time.monotonic()
    limit = min(timeout, first_reply_timeout)
    refusal: Refused | None = None
    while time.monotonic() - began < limit:
        channel.send("confirm", **packet)
        try:
            reply = replies.get(timeout=RESEND_INTERVAL)
        except queue.Empty:
            continue
        answer = Refused(str(reply["refusal"])) if reply["refusal"] else Confirmed()
        # Another answer shows that the replica with the newer state has moved on.
        has_changed = refusal is not None and answer != refusal
        if isinstance(answer, Refused):
            refusal = answer
            limit = timeout
            time.sleep(RESEND_INTERVAL)
        if has_changed or not reply.get("wait"):
            return answer
    return NoReply() if refusal is None else refusal


def _on_reply(packet: Mapping[str, Any]) -> None:
    replies = _replies.get(packet["id"])
    if replies is not None:
        replies.put(packet)


# --- The client that applies both ------------------------------------------------------------------------------------


class FencedClient(ClientProxy):
    """Wraps torchft's ManagerClient. `majority` is the smallest quorum that no partition can form twice."""

    def __init__(self, client: Any, majority: int, ranks: int) -> None:
        super().__init__(client)
        self._majority = majority
        self._ranks = ranks
        self._confirmed_quorum_id: int | None = None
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
        init_sync = options.get("init_sync", False)
        is_untrained = not step and not self.lineage
        if is_untrained and init_sync and self._ranks > 1:
            self.lineage = _initial_lineage()
        own_version = version(step, self.lineage)
        if self.is_partly_healed:  # torchft takes the version of one rank for all, which could make this a donor
            own_version = OLDEST if init_sync else 0
        self.quorum = Quorum(super().request_quorum(step=own_version, **options))
        return self.quorum

    def should_commit(self, rank: int, step: int, vote: bool, timeout: timedelta) -> bool:
        """Casts this rank's vote, or a veto if the quorum must not commit. Returns whether the step is committed."""
        # Any rank can veto, so rank 0 asks for the whole replica.
        if vote and rank == 0 and self._needs_confirmation:
            try:
                self._confirm_quorum(step, vote_timeout=timeout.total_seconds())
            except StepRejected as rejection:
                print(f"slurm-ft: step {step} is not committed: {rejection}", flush=True)
                progress.report_vote_error(rejection)
                vote = False
        committed = bool(self.inner.should_commit(rank, step, vote, timeout=timeout))
        if committed:
            self.lineage = self.quorum.quorum_id % BASE
            self._has_committed = True
            self.was_refused = False
            self.is_partly_healed = False
        return committed

    @property
    def _needs_confirmation(self) -> bool:
        lacks_a_replica: bool = self.quorum.replica_world_size < self._replicas
        return lacks_a_replica and self._confirmed_quorum_id != self.quorum.quorum_id

    @property
    def _has_kept_training(self) -> bool:
        """Whether this rank's state comes from a running training, and not from a checkpoint."""
        has_own_state = self._has_committed and not self.was_refused
        is_healed_from_training = self.quorum.lineage > 0 and bool(self.quorum.heal)
        return has_own_state or is_healed_from_training

    def _confirm_quorum(self, step: int, vote_timeout: float) -> None:
        """Asks the controller to confirm the current quorum. Raises StepRejected if the quorum must not commit."""
        # This rank must vote before the others time out.
        timeout = min(vote_timeout, default_timeouts().get("timeout", 60.0)) / 2
        is_minority = self.quorum.replica_world_size < self._majority
        may_commit_without_reply = not is_minority and self._has_kept_training
        first_reply_timeout = MAJORITY_PATIENCE if may_commit_without_reply else math.inf

        request = ConfirmationRequest(self.quorum, step, is_minority, self.hands_over)
        answer = request_confirmation(request, timeout, first_reply_timeout)
        if isinstance(answer, Refused):
            self.was_refused = True
            raise StepRejected(answer.reason)
        if isinstance(answer, Confirmed):
            self.was_refused = False
        elif not may_commit_without_reply:
            raise StepRejected("the controller did not confirm this quorum")
        self._confirmed_quorum_id = self.quorum.quorum_id
