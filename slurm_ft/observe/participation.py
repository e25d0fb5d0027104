"""Counts the replicas that take part in training over time, for the report page and the figures.

A replica takes part from the end of its downtime, as goodput defines it, until its attempt ends. It does not while its
peers commit without it. If a program reports no progress at all, its replicas count while their ranks run.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from itertools import accumulate, pairwise
from operator import attrgetter

from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.sessions import Attempt, SessionLedger


def participants(ledger: Ledger) -> list[tuple[float, int]]:
    """Returns the Unix time and the new number of participating replicas for each change of that number."""
    reports_progress = any(session.last_progress is not None for session in ledger.sessions)
    uses_torchft = ledger.counter.newest is not None
    changes = Counter[float]()
    for session in ledger.sessions:
        for attempt in session.attempts.values():
            began = attempt.up_since(uses_torchft) if reports_progress else attempt.started
            if began is None:
                continue
            for start, end in _spans(attempt, began, _end_of(attempt, session, ledger)):
                if start < end:
                    changes[start] += 1
                    changes[end] -= 1
    times = sorted(changes.keys() - {math.inf})
    return list(zip(times, accumulate(changes[t] for t in times), strict=True))


def _end_of(attempt: Attempt, session: SessionLedger, ledger: Ledger) -> float:
    """Returns when an attempt has ended, even if no event says so, or infinity if it is running."""
    successor = session.attempts.get((attempt.replica, attempt.number + 1))
    job_end = session.ended if session is ledger.sessions[-1] else session.last
    ends = (attempt.end, successor.started if successor else None, job_end)
    return next((t for t in ends if t is not None), math.inf)


def _spans(attempt: Attempt, began: float, ended: float) -> Iterator[tuple[float, float]]:
    """Splits the time from `began` to `ended` at the sync steps that the attempt has missed."""
    commits = sorted((vote.commits for vote in attempt.votes if vote.commits.committed), key=attrgetter("ended"))
    for before, after in pairwise(commits):
        if after.first > before.last + 1:
            yield began, before.ended
            began = after.began
    yield began, ended
