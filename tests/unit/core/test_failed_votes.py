"""Commit votes that fail repeatedly become an incident."""

import pytest

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.failed_votes import FailedVotes
from slurm_ft.core.vote_errors import ABORTED
from slurm_ft.observe import report
from slurm_ft.observe.ledger import Ledger
from tests.support.histories import History

TIMEOUT = "RuntimeError: Timed out waiting 10000ms for recv operation to complete"


def report_after(votes, error=TIMEOUT, seconds=20):
    """In `votes`, + is a commit, - a failure, and k a restart of the other replica."""
    history = History().launch(0, 0).ranks(1, 0).launch(0, 1).ranks(1, 1)
    for number, vote in enumerate(votes):
        t = 2 + number * seconds
        if vote == "k":
            history.ranks(t, 1)
            continue
        for text in (error, "RuntimeError: Connection closed by peer", ABORTED) if vote == "-" and error else ():
            history.at(t, Kind.TORCHFT_ERROR, 0, error=text)
        history.commit(t, 0, number, committed=vote == "+")
    detector = FailedVotes()
    ledger = Ledger()
    for event in history.sorted():
        detector.observe(event)
        ledger.add(event)
        if note := detector.check(ledger.state, bool(ledger.training.failed_votes), event.t):
            ledger.add(Event(event.t, Kind.NOTE, None, note))
    return report.compute(ledger)


@pytest.mark.parametrize(
    ("votes", "outcomes"),
    [("-----", ["open"]), ("-+-+-+", ["open"]), ("---+++", ["healed"]), ("--+++--", []), ("--k--k--", [])],
)
def test_incidents(votes, outcomes):
    result = report_after(votes)
    assert [incident.outcome for incident in result.incidents] == outcomes
    assert any("fail repeatedly" in note for note in result.status.problems) == (outcomes == ["open"])


def test_quick_retries_are_no_incident():
    assert not report_after("-----", seconds=0.1).incidents


@pytest.mark.parametrize(
    ("error", "setting"),
    [
        (TIMEOUT, "--timeout collective="),
        ("the transfer stalled", "--timeout transfer="),
        ("", "min_replica_size"),
        ("replica 2 has a newer state, and is not in this quorum", "until its replica rejoins"),
        ("a replica has a non-finite gradient", "learning rate"),
    ],
)
def test_incident_names_the_cause_and_the_setting(error, setting):
    (incident,) = report_after("---", error).incidents
    assert error in report.incident_lines(incident, False)[1] and setting in incident.what
