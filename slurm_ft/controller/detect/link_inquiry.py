"""Examines one failed quorum: collects the reports of its members, and says what links.py is to do next."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from slurm_ft.controller.detect.failed_quorums import Attempts, are_present
from slurm_ft.controller.detect.pair_tests import PairTests
from slurm_ft.core.link_blame import FAILURES_TO_TEST, Evidence, has_committed
from slurm_ft.core.state import RunState
from slurm_ft.wire.protocol import SyncFailed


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
