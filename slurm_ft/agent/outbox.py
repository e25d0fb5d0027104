"""Exactly-once delivery of an agent's reports to the controller.

The event log must contain every commit, including those in flight when the controller's node died. Each report
therefore has a sequence number `n`, starting at 1 for each agent. The controller logs reports strictly in sequence,
along with that number, and acknowledges them in its heartbeat replies. If it sees a gap or an unknown agent, it sends
`who`, and the agent resends all unacknowledged reports.

Consecutive commits are batched (core/commits.py) until the next heartbeat or the next report of another type.
"""

from __future__ import annotations

import json
import sys
import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple, cast

from slurm_ft.core.commits import Commits
from slurm_ft.util.truncation import truncate_strings
from slurm_ft.wire.channel import MAX_MESSAGE_BYTES
from slurm_ft.wire.protocol import CommitRange, Report

MAX_MESSAGES = 100_000
"""Maximum number of unacknowledged messages. Beyond this, the oldest are dropped."""
MAX_REPORT_BYTES = MAX_MESSAGE_BYTES // 2
"""Leaves ample room for the fields that are added on the way."""


class _Sent(NamedTuple):
    """A report that the controller has not acknowledged, and when it was sent (monotonic seconds)."""

    at: float
    report: Report


class _Batch(NamedTuple):
    commits: Commits
    attempt: int
    votes: int


class Outbox:
    """Numbers messages, sends them, and keeps them until they are acknowledged."""

    def __init__(self, send: Callable[[Report], None]) -> None:
        self._send = send
        self._unacknowledged: deque[_Sent] = deque(maxlen=MAX_MESSAGES)
        self._batch: _Batch | None = None
        self._step_seconds = 0.0
        self.last = 0
        """The sequence number of the newest message."""
        self.lost = 0
        """The number of messages that were dropped because the outbox was full."""

    @property
    def first(self) -> int:
        """The sequence number of the oldest message that can still be resent."""
        if not self._unacknowledged:
            return self.last + 1
        return int(self._unacknowledged[0].report["n"])

    def add_commits(self, commits: Commits, attempt: int, votes: int) -> None:
        """Adds commits to the current batch. `votes` is the attempt's total number of commit votes, including these."""
        merged = None
        if self._batch and self._batch.attempt == attempt:
            merged = self._batch.commits.joined(commits, self._step_seconds)
        if merged is None:
            self.flush()
            self._batch = _Batch(commits, attempt, votes)
        else:
            self._step_seconds = merged.step_seconds
            self._batch = _Batch(merged, attempt, votes)

    def flush(self) -> None:
        """Sends the current batch of commits, if any."""
        if self._batch is None:
            return
        commits, attempt, votes = self._batch
        self._batch = None
        self.send(
            {
                "type": "commits",
                "attempt": attempt,
                "rank": 0,
                "votes": votes,
                "age": time.monotonic() - commits.ended,
                "seconds": commits.ended - commits.began,
                **cast(CommitRange, commits.to_data()),
            }
        )

    def send(self, message: Report) -> None:
        """Numbers a report and sends it, with its text truncated.

        A report that is still too large is dropped before it gets a number, because all later reports would wait for it
        forever.
        """
        self.flush()
        numbered: Report = truncate_strings(message)
        if len(json.dumps(numbered)) > MAX_REPORT_BYTES:
            print(f"slurm-ft agent: dropped a `{message['type']}` report: it is too large", file=sys.stderr, flush=True)
            return
        self.last += 1
        numbered["n"] = self.last
        if len(self._unacknowledged) == self._unacknowledged.maxlen:
            self.lost += 1
        self._unacknowledged.append(_Sent(time.monotonic(), numbered))
        self._send(numbered)

    def acknowledge(self, n: int) -> None:
        """Discards the messages up to number `n`, which the controller has written to disk."""
        while self._unacknowledged and self._unacknowledged[0].report["n"] <= n:
            self._unacknowledged.popleft()

    def resend(self) -> None:
        """Resends all unacknowledged messages, adding the time that each has waited to its `age`."""
        now = time.monotonic()
        for sent_at, message in self._unacknowledged:
            resent = message.copy()
            if "age" in resent:
                resent["age"] += now - sent_at
            self._send(resent)
