"""How `titan` replicas agree on a requested checkpoint: at which training step, and which replica writes it.

A request reaches the replicas at different times and training steps, and a restarting replica not at all. So each
replica adds a `SaveProposal` to the sync step, and all of them derive the same `Agreement` from the committed
proposals.

A replica whose next sync step is far away synchronizes early, once for each DiLoCo fragment. All replicas then continue
from the lowest training step at which one of them did so. Faster replicas keep their work and their data position.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import NamedTuple

from slurm_ft.core.request_ids import named_writer
from slurm_ft.train.replicas.writer_order import rank_writers

WAIT_FOR_SYNC = 5.0
"""A request waits for a regular sync step that is at most this many seconds away, which leaves training unchanged."""


class EarlySync(NamedTuple):
    """Ends an interval at training step `step`. `remaining` more sync steps follow for the other fragments."""

    step: int
    remaining: int


class SaveProposal(NamedTuple):
    """One replica's unanswered checkpoint request. `joining` means that it has not trained this interval."""

    request: str
    joining: bool
    early: EarlySync | None
    failed_writes: int = 0

    def encode(self) -> bytes:
        """Returns one line of JSON, without a newline."""
        return json.dumps(self).encode()

    @staticmethod
    def decode(line: bytes) -> SaveProposal:
        request, joining, early, failed_writes = json.loads(line)
        return SaveProposal(request, joining, EarlySync(*early) if early else None, failed_writes)


class Agreement(NamedTuple):
    """The request that a commit answers, if any, and the replica that writes a checkpoint after that commit."""

    request: str = ""
    writer: int = 0
    early: EarlySync | None = None


def agree(proposals: Mapping[int, SaveProposal]) -> Agreement:
    """Combines the proposals of a quorum, by replica."""
    order = rank_writers({replica: proposals[replica].failed_writes for replica in sorted(proposals)})
    order.sort(key=lambda replica: proposals[replica].joining)  # those that have trained come first
    asked = [replica for replica in order if proposals[replica].request]
    trained = [proposal for proposal in proposals.values() if not proposal.joining]
    early = min((proposal.early for proposal in trained if proposal.early), default=None)
    if not asked:
        return Agreement(writer=order[0], early=early)
    request = proposals[asked[0]].request
    writer = named_writer(request)
    if writer is None or writer not in proposals:
        writer = asked[0]
    return Agreement(request, writer, early)


def early_step(step: int, committed: int, interval: int, delay: int, step_seconds: float) -> int | None:
    """Returns the training step at which to end the interval now, or None to wait for the regular sync step.

    Training cannot continue from the last `delay` steps of an interval, because its all-reduce would be under way.
    """
    position = step % interval
    end = step - position + min(position, interval - delay - 1)
    seconds_to_sync = (interval - position) * step_seconds
    if end > committed and seconds_to_sync > WAIT_FOR_SYNC:
        return end
    return None
