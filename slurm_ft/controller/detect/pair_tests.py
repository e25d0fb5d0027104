"""Runs the rounds of tests between pairs of replicas that core/link_search.py chooses.

A silent link makes up to three rounds of tests wait. So pairs get only a short time to connect, which does not depend
on the bandwidth. That time grows with the tests that pass. If it shows no group, the search is repeated without it.
"""

from __future__ import annotations

from dataclasses import dataclass

from slurm_ft.core import link_search
from slurm_ft.wire.protocol import LinkTest, SyncFailed

CONNECT_FACTOR = 5.0
"""A pair may connect for this many times as long as another has taken to pass."""


@dataclass(frozen=True)
class RoundStarted:
    is_first: bool


@dataclass(frozen=True)
class SearchRestarted:
    """No group was found, but all pairs may just be slow to connect. The next round begins a more patient search."""


@dataclass(frozen=True)
class SearchFinished:
    """`group` has the most members that can communicate. It is empty if there is no such group."""

    group: list[int]


class PairTests:
    """The tests among the members of one failed quorum. Arguments named `now` are from time.monotonic()."""

    def __init__(self, members: tuple[int, ...], timeout: float, connect_timeout: float) -> None:
        self._members = members
        self._timeout = timeout
        self._connect_timeout = connect_timeout
        self._stores: dict[int, str] = {}  # the address at which each member meets its partner
        self._search: link_search.Search | None = None

        # The current round. The first has the number 1.
        self._round = 0
        self._round_began = 0.0
        self._pairs: list[link_search.Pair] = []
        self._passed: dict[int, bool] = {}  # by replica

    @property
    def have_begun(self) -> bool:
        return self._round > 0

    @property
    def have_all_results(self) -> bool:
        """Whether no result of the current round is missing. That also holds before the first round."""
        return len(self._passed) == 2 * len(self._pairs)

    def record(self, replica: int, report: SyncFailed, now: float) -> None:
        """Stores a member's address, and its result if that is of the current round."""
        self._stores[replica] = report["store"]
        if not self._pairs or report["round"] != self._round:
            return
        if report["passed"] and replica not in self._passed:
            self._connect_timeout = max(self._connect_timeout, CONNECT_FACTOR * (now - self._round_began))
        self._passed[replica] = report["passed"]

    def test_for(self, replica: int) -> LinkTest | None:
        """Returns the replica's test in the current round, if it has one."""
        for pair in self._pairs:
            if replica in pair:
                return LinkTest(
                    round=self._round,
                    store=self._stores[pair[0]],
                    index=pair.index(replica),
                    timeout=self._timeout,
                    connect_timeout=min(self._connect_timeout, self._timeout),
                )
        return None

    def next_round(self, now: float) -> RoundStarted | SearchRestarted | SearchFinished:
        """Starts the next round, unless the search has ended. Call it only if `have_all_results`."""
        answer = self._advance_search()
        if not isinstance(answer, SearchFinished):
            self._round += 1
            self._round_began = now
            self._pairs = answer
            self._passed = {}
            return RoundStarted(is_first=self._round == 1)
        if answer.group or self._connect_timeout >= self._timeout:
            return answer
        self._connect_timeout = self._timeout
        self._search = None
        return SearchRestarted()

    def _advance_search(self) -> list[link_search.Pair] | SearchFinished:
        """Gives the search the pairs that have passed. Returns the pairs to test next, or its result."""
        working = [pair for pair in self._pairs if all(self._passed[number] for number in pair)]
        try:
            if self._search is None:
                self._search = link_search.largest_group(self._members)
                return next(self._search)
            return self._search.send(working)
        except StopIteration as end:
            return SearchFinished(end.value)
