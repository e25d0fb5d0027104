"""Goodput: the share of the time the run could have trained in which it did work that lasts.

    goodput = useful / possible

`possible` is replicas x window, summed over the sessions. The window of the first session that trains opens
with the run's first progress; what lies before is start-up and is reported beside it. The window of a later
session opens with the session: bringing the run back is part of the price of what broke. A window closes with
the last progress of any replica where the run ended well or still goes on (what follows is shutting down, or
not over), else with the session's last event.

`useful` is the sum, over replicas, of the time between one commit and the next that was committed, begun with
the first progress of each attempt. Not in it, each counted apart, in replica-seconds:

    lost      steps that were not committed, what an attempt did after its last commit, and steps that had been
              committed before and were done again because the whole run fell back
    waiting   what a committed step took beyond twice the usual time: it hung on a peer, or saved
    finished  the replica had ended well and others had not
    away      no ranks, or ranks that had not made progress yet

The pieces of one replica never overlap and lie inside a window, so all add up to `possible` and goodput lies
between 0 and 100 %. It says nothing of how fast a step is: a slow network makes every step slow, and
that is the usual time then.

A run that never commits (no torchft in it) is measured by its progress reports in the same way; without even
those, attempts that ended well, or that still run, count as useful, and of others what came before the checkpoint from
which the next attempt went on.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise, zip_longest
from operator import attrgetter
from typing import NamedTuple

from slurm_ft.core.commits import WAIT_FACTOR, Commits
from slurm_ft.observe.incidents import Vote
from slurm_ft.observe.ledger import Attempt, Ledger, SessionLedger

FEWEST_PIECES = 5
"""With fewer pieces than this nothing can be called usual."""


class Piece(NamedTuple):
    """A stretch of one replica's training. `fresh` is the share of it that was new and lasts; `units` is how many
    steps it holds, 0 where that is unknown. `waited` is what single ones of them are known to have waited, where `told`
    of them were told as one. Replicas that train together have most of their pieces in common: they are counted."""

    start: float
    end: float
    fresh: float
    units: float = 0.0
    waited: float = 0.0
    told: int = 1

    @property
    def seconds(self) -> float:
        return self.end - self.start


@dataclass(frozen=True)
class Goodput:
    """All times in replica-seconds but `startup` and `shutdown`, which are the run's. `basis` says what was
    measured: commits, progress or time."""

    basis: str
    possible: float
    useful: float
    waiting: float
    lost: float
    finished: float
    startup: float | None
    shutdown: float | None

    @property
    def away(self) -> float:
        return max(0.0, self.possible - self.useful - self.waiting - self.lost - self.finished)

    @property
    def percent(self) -> float | None:
        """None before the run has trained for any time."""
        return min(100.0, 100.0 * self.useful / self.possible) if self.possible > 0 else None


def measure(ledger: Ledger) -> Goodput:
    """The goodput of a run so far."""
    basis = _basis(ledger)
    possible, finished, pieces = 0.0, 0.0, Counter[Piece]()
    marks: dict[int, HighMark] = {}
    for session, window in _windows(ledger):
        possible += session.replicas * (window[1] - window[0])
        finished += _finished(session, window)
        live = session.ended is None and session is ledger.sessions[-1]
        for piece, count in _session_pieces(session, window, basis, marks, live):
            pieces[piece] += count
    usual = _usual(pieces)
    waiting = sum(count * piece.fresh * _excess(piece, usual) for piece, count in pieces.items())
    fresh = sum(count * piece.fresh * piece.seconds for piece, count in pieces.items())
    total = sum(count * piece.seconds for piece, count in pieces.items())
    startup, shutdown = _edges(ledger)
    finished = min(finished, max(0.0, possible - total))  # late news may lie after an attempt's end
    return Goodput(
        basis, possible, max(0.0, fresh - waiting), waiting, max(0.0, total - fresh), finished, startup, shutdown
    )


def _finished(session: SessionLedger, window: tuple[float, float]) -> float:
    """The time in which replicas that had ended well waited for the window's end."""
    newest = {attempt.replica: attempt for attempt in sorted(session.attempts.values(), key=lambda a: a.number)}
    ends = (attempt.end for attempt in newest.values() if attempt.ended_well and attempt.end is not None)
    return sum(max(0.0, window[1] - max(end, window[0])) for end in ends)


def _basis(ledger: Ledger) -> str:
    attempts = [attempt for session in ledger.sessions for attempt in session.attempts.values()]
    if any(attempt.votes for attempt in attempts):
        return "commits"
    return "progress" if any(attempt.samples for attempt in attempts) else "time"


# --- the time that counts ------------------------------------------------------------------------------------


def _windows(ledger: Ledger) -> Iterator[tuple[SessionLedger, tuple[float, float]]]:
    """The sessions that count, each with its window."""
    begun, basis = False, _basis(ledger)
    for session in ledger.sessions:
        firsts = [_first(attempt, basis) for attempt in session.attempts.values()]
        start = session.started if begun else min((t for t in firsts if t is not None), default=None)
        if start is not None:
            begun = True
            yield session, (start, max(start, _window_end(session, session is ledger.sessions[-1], basis)))


def _window_end(session: SessionLedger, newest: bool, basis: str) -> float:
    if basis == "time":  # its first steps are all that it told
        return session.last
    well = session.code == 0 if session.ended is not None else newest
    last = session.last_progress
    return last if well and last is not None else session.last


def _edges(ledger: Ledger) -> tuple[float | None, float | None]:
    """The run's start-up and shut-down in seconds, each None where it is not known. A run that ended badly has
    no shut-down: its window is open until its end."""
    windows = list(_windows(ledger))
    if not windows or ledger.began is None:
        return None, None
    startup = max(0.0, windows[0][1][0] - ledger.began)
    session, (_, end) = windows[-1]
    shutdown = max(0.0, session.ended - end) if session.ended is not None and session.code == 0 else None
    return startup, shutdown


# --- pieces --------------------------------------------------------------------------------------------------


@dataclass
class HighMark:
    """How far a replica has come over all its attempts: committed manager steps, and the highest step reported."""

    committed: int = -1
    step: int = -1


def _session_pieces(
    session: SessionLedger, window: tuple[float, float], basis: str, marks: dict[int, HighMark], live: bool
) -> Iterator[tuple[Piece, int]]:
    """The pieces of a session, cut to its window and, replica by replica, to each other; and how many have each."""
    cursors: dict[int, float] = {}
    common = CommonVotes()
    for attempt in sorted(session.attempts.values(), key=lambda a: (a.replica, a.number)):
        mark = marks.setdefault(attempt.replica, HighMark())
        cursor = cursors.get(attempt.replica, window[0])
        running = live and attempt.end is None
        if basis == "commits":
            found = _from_commits(attempt, session, mark, running, cursor, common)
        elif basis == "progress":
            found = _from_progress(attempt, session, mark)
        else:
            found = _from_time(attempt, session, running)
        for piece in found:
            if cut := _cut(piece, cursor, window[1]):
                yield cut, 1
                cursor = cut.end
        cursors[attempt.replica] = cursor
    for piece, count in common.pieces():
        if cut := _cut(piece, window[0], window[1]):
            yield cut, count


def _cut(piece: Piece, start: float, end: float) -> Piece | None:
    """The part of a piece that lies between these times."""
    start, end = max(piece.start, start), min(piece.end, end)
    if end <= start:
        return None
    return piece if (start, end) == piece[:2] else piece._replace(start=start, end=end)


def _from_commits(
    attempt: Attempt, session: SessionLedger, mark: HighMark, running: bool, since: float, common: CommonVotes
) -> Iterator[Piece]:
    """`since` is when the replica's attempt before it had ended."""
    if attempt.first is None:
        return
    votes, at = sorted(attempt.votes, key=attrgetter("commits.ended")), attempt.first
    if any(vote.again for vote in votes):  # the same work is voted on once more, and that vote decides
        votes = [vote for vote, later in zip_longest(votes, votes[1:]) if later is None or not later.again]
    begins = bool(votes) and votes[0].commits.first > mark.committed and max(at, since) <= votes[0].commits.ended
    shared = begins and common.take(votes)
    for vote in votes[:1] if shared else votes:
        yield from _of_vote(at, vote.commits, mark.committed)
        at = max(at, vote.commits.ended)
        mark.committed = max(mark.committed, vote.commits.last) if vote.commits.committed else mark.committed
    if shared:
        at = votes[-1].commits.ended
        mark.committed = next((vote.commits.last for vote in reversed(votes) if vote.commits.committed), mark.committed)
    # The step that a running attempt is at is not lost yet; what is beyond the usual time is waiting.
    yield Piece(at, _end(attempt, session), 1.0, 1.0) if running else Piece(at, _end(attempt, session), 0.0)


def _of_vote(at: float, told: Commits, committed: int) -> Iterator[Piece]:
    """What led to a vote, since the one before it ended `at`; `committed` is how far the replica had come."""
    # torchft's step counter is restored from a peer or a checkpoint: a number seen before is work done again.
    new = max(0, told.last - max(committed, told.first - 1)) if told.committed else 0
    fresh = new / len(told)
    yield Piece(at, told.began, fresh, 1.0)
    if len(told) > 1:
        yield Piece(told.began, told.ended, fresh, len(told) - 1.0, told.waited, len(told) - 1)


class CommonVotes:
    """What lies between two votes, worked out once for all replicas that went from one to the other: in a long run that
    is nearly everything."""

    def __init__(self) -> None:
        self._counts = Counter[tuple[Vote, Vote]]()
        self._odd = set[tuple[Vote, Vote]]()

    def take(self, votes: Sequence[Vote]) -> bool:
        """Count an attempt's votes but the first, if each follows on the one before."""
        pairs = list(pairwise(votes))
        self._odd.update(pair for pair in set(pairs) - self._counts.keys() if not _follows(*pair))
        if not self._odd.isdisjoint(pairs):
            return False
        self._counts.update(pairs)
        return True

    def pieces(self) -> Iterator[tuple[Piece, int]]:
        for (before, vote), count in self._counts.items():
            for piece in _of_vote(before.commits.ended, vote.commits, -1):
                yield piece, count


def _follows(before: Vote, vote: Vote) -> bool:
    """Is the second vote on steps that come after those of the first, or on those that it did not commit?"""
    newest = before.commits.last if before.commits.committed else before.commits.first - 1
    return newest < vote.commits.first and before.commits.ended <= vote.commits.began


def _from_progress(attempt: Attempt, session: SessionLedger, mark: HighMark) -> Iterator[Piece]:
    if attempt.first is None:
        return
    at, step = attempt.first, None
    for t, reached in sorted(attempt.samples):
        before = mark.step if step is None else step
        gained = reached - before
        fresh = max(0, reached - max(before, mark.step)) / gained if gained > 0 else 0.0
        yield Piece(at, t, fresh, 0.0 if step is None else float(max(0, gained)))
        at, step = max(at, t), reached
        mark.step = max(mark.step, reached)
    yield Piece(at, _end(attempt, session), 0.0)


def _from_time(attempt: Attempt, session: SessionLedger, running: bool) -> Iterator[Piece]:
    begun = _first(attempt, "time")
    assert begun is not None
    end = _end(attempt, session)
    if attempt.ended_well or running:
        yield Piece(begun, end, 1.0)
        return
    kept = min(max(begun, attempt.kept_until or begun), end)
    yield from (Piece(begun, kept, 1.0), Piece(kept, end, 0.0))


def _first(attempt: Attempt, basis: str) -> float | None:
    """When the attempt began to train: by its first progress, or by its start where the program reports none."""
    return attempt.started if basis == "time" and attempt.first is None else attempt.first


def _end(attempt: Attempt, session: SessionLedger) -> float:
    return session.last if attempt.end is None else attempt.end


def _usual(pieces: Mapping[Piece, int]) -> float | None:
    """The usual seconds for one step, or None where too little was seen."""
    steps = ((piece, count) for piece, count in pieces.items() if piece.units and piece.fresh)
    paces = sorted(((piece.seconds - piece.waited) / piece.units, count * piece.told) for piece, count in steps)
    ends = list(accumulate(told for _, told in paces))
    if not ends or ends[-1] < FEWEST_PIECES:
        return None
    low, high = (paces[bisect_right(ends, place)][0] for place in ((ends[-1] - 1) // 2, ends[-1] // 2))
    return (low + high) / 2


def _excess(piece: Piece, usual: float | None) -> float:
    if usual is None or not piece.units:
        return 0.0
    return max(piece.waited, piece.seconds - WAIT_FACTOR * usual * piece.units, 0.0)
