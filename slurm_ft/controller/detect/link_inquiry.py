"""Examines one failed quorum: collects the reports of its members, and says what links.py is to do next.

It runs the rounds of tests between pairs of replicas that core/link_search.py chooses.

A silent link makes up to three rounds of tests wait. So pairs get only a short time to connect, which does not depend
on the bandwidth. That time grows with the tests that pass. If it shows no group, the search is repeated without it.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from slurm_ft.controller.detect.failed_quorums import Attempts, are_present
from slurm_ft.core import link_search
from slurm_ft.core.link_blame import FAILURES_TO_TEST, Evidence, has_committed
from slurm_ft.core.state import RunState
from slurm_ft.wire.protocol import LinkTest, SyncFailed

CONNECT_FACTOR = 5.0
"""A pair may connect for this many times as long as another has taken to pass."""


# --- Tests between pairs ----------------------------------------------------------------------------------------------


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


# --- The inquiry ------------------------------------------------------------------------------------------------------


class NextStep(Enum):
    """What an inquiry needs. All but WAIT and TEST end it."""

    WAIT = auto()  # for reports
    TEST = auto()  # start the next round
    RETRY = auto()  # let the members go on; no link has failed
    RETRY_FOR_FREE = auto()  # likewise, but the try does not count against them
    REGROUP = auto()  # retry with the replicas that have missed the quorum
    CONCLUDE = auto()  # act on the evidence


@dataclass
class Inquiry:
    """The examination of one failed quorum. Times are from time.monotonic().

    Attributes:
        since: When the first sync step of its series failed.
        is_early: Whether it only saves the time of a second failure.
        deadline: When it concludes without the reports that are missing.
    """

    quorum_id: int
    attempts: Attempts
    evidence: Evidence
    tests: PairTests
    since: float
    is_early: bool
    deadline: float

    @property
    def may_await_hung_member(self) -> bool:
        return self.is_early and not self.tests.have_begun

    def record(self, replica: int, report: SyncFailed, now: float) -> None:
        self.evidence.steps[replica] = report["own_step"]
        self.evidence.errors[replica] = report["rank"], report["error"]
        self.tests.record(replica, report, now)

    def next_step(self, state: RunState, now: float, *, in_outage: bool, outsider_waits: bool) -> NextStep:
        """Returns what the reports so far call for. `outsider_waits` means that a non-member waits for a quorum."""
        evidence = self.evidence
        absent = [state.replicas[number] for number in evidence.members if number not in evidence.steps]
        has_succeeded_elsewhere = any(has_committed(replica, evidence.step) for replica in absent)
        if has_succeeded_elsewhere:
            return NextStep.RETRY
        if not are_present(self.attempts, state):
            return NextStep.RETRY_FOR_FREE
        if absent or not self.tests.have_all_results:
            return NextStep.CONCLUDE if now > self.deadline else NextStep.WAIT

        needs_tests = self.is_early or evidence.failures >= FAILURES_TO_TEST or in_outage
        if not needs_tests:
            return NextStep.CONCLUDE
        # The test of a single pair cannot tell which of the two is at fault.
        if len(evidence.members) == 2 and not self.tests.have_begun:
            if outsider_waits and not evidence.is_conclusive:
                return NextStep.REGROUP
            if self.is_early:  # a third may still be waiting in an earlier quorum
                return NextStep.RETRY_FOR_FREE
        return NextStep.TEST
