"""The rank's side of fencing, which gives each sync step one result across network partitions.

Lineage. torchft heals a replica only if its step is behind, so two different results of one step would both survive.
Ranks therefore send the Lighthouse a version instead of the step: the step, then the ID of the quorum that committed
it. torchft's own comparison now heals every replica whose state differs from the newest, without extra messages.

Confirmation. A Lighthouse on an isolated head node still forms quorums from the replicas it can reach. A quorum without
a majority of the run's replicas commits only after the controller has confirmed it
(controller/lighthouse/confirmations.py).
"""

from __future__ import annotations

import os
import queue
import time
import uuid
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

from slurm_ft import env
from slurm_ft.train.patches.torchft_internals import ClientProxy
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.timeouts import default_timeouts

BASE = 10**9
"""Decimal, so that the step stays readable on the Lighthouse's status page."""
RESEND_INTERVAL = 0.5
"""Also the pause after a refusal, because each failed vote starts a new quorum."""

_replies: dict[str, queue.SimpleQueue[str]] = {}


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
    return max(0, value // BASE or value)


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
    """Wraps torchft's ManagerClient. Quorums of fewer than `majority` replicas need confirmation."""

    def __init__(self, client: Any, majority: int, ranks: int) -> None:
        super().__init__(client)
        self._majority = majority
        self._ranks = ranks
        self._confirmed: int | None = None
        self.lineage = 0
        """The quorum that committed this rank's state; 0 if unknown, as for a checkpoint."""

    def request_quorum(self, *, step: int, **options: Any) -> Quorum:
        is_untrained = not step and not self.lineage
        if is_untrained and options["init_sync"] and self._ranks > 1:
            self.lineage = _initial_lineage()
        self.quorum = Quorum(super().request_quorum(step=version(step, self.lineage), **options))
        return self.quorum

    @property
    def _needs_confirmation(self) -> bool:
        return bool(self.quorum.replica_world_size < self._majority and self._confirmed != self.quorum.quorum_id)

    def should_commit(self, rank: int, step: int, vote: bool, timeout: timedelta) -> bool:
        # Any rank can veto, so one asks for the whole replica. It must vote before the others time out.
        if vote and rank == 0 and self._needs_confirmation:
            limit = default_timeouts().get("timeout", 60.0)
            if reason := refusal(self.quorum, step, min(timeout.total_seconds(), limit) / 2):
                print(f"slurm-ft: step {step} is not committed: {reason}", flush=True)
                progress.report_vote_error(RuntimeError(reason))
                vote = False
            else:
                self._confirmed = self.quorum.quorum_id
        committed = bool(self.inner.should_commit(rank, step, vote, timeout=timeout))
        if committed:
            self.lineage = self.quorum.quorum_id % BASE
        return committed


def refusal(quorum: Quorum, step: int, timeout: float) -> str:
    """Asks the controller whether `quorum` may commit sync step `step`. Returns why not, or ''."""
    channel = progress.channel()
    if channel is None:  # a process forked from the rank has no agent to ask
        return ""
    progress.COMMANDS["confirmed"] = _on_reply
    request = uuid.uuid4().hex
    deadline = time.monotonic() + timeout
    replies = queue.SimpleQueue[str]()  # filled by the thread that listens to the agent
    _replies[request] = replies
    try:
        while time.monotonic() < deadline:
            channel.send("confirm", id=request, received=quorum.received, step=step, members=list(quorum.replica_ids))
            try:
                reason = replies.get(timeout=RESEND_INTERVAL)
            except queue.Empty:
                continue
            if reason:
                time.sleep(RESEND_INTERVAL)
            return reason
        return "the controller did not confirm this quorum"
    finally:
        del _replies[request]


def _on_reply(packet: Mapping[str, Any]) -> None:
    if replies := _replies.get(packet["id"]):
        replies.put(packet["refusal"])
