"""What the report says of a host that was lost, and of a replica that never came back."""

from __future__ import annotations

from slurm_ft.core.events import Kind
from slurm_ft.observe import report
from slurm_ft.observe.ledger import Ledger
from tests.histories import History


def training() -> History:
    h = History(2)
    for replica in range(2):
        h.launch(0.1, replica).ranks(0.5, replica).joins(1.0, replica).commit(2.0, replica, 1).progressed(2.0, replica)
    return h


def test_an_incident_names_the_host_that_was_lost_and_not_the_rank_that_noticed() -> None:
    h = training().killed(5.0, 0)
    h.at(
        15.0,
        Kind.AGENT_LOST,
        0,
        step=1,
        index=1,
        host="node9",
        what="the agent on node9 is silent since 10 s",
        age=10.0,
    )
    (incident,) = Ledger(h.sorted()).incidents.all
    assert (incident.label, incident.cause, incident.host) == ("0", "host lost", "node9")


def test_what_survivors_committed_counts_also_when_the_replica_never_came_back() -> None:
    h = training().killed(5.0, 0)
    h.at(6.0, Kind.STEP_ENDING, 0, then="FAILED", why="no repair is left").at(
        6.5, Kind.STEP_EXITED, 0, step=1, code=0, what=""
    )
    for n in range(4):
        h.commit(7.0 + n, 1, 2 + n)
    (incident,) = Ledger(h.sorted()).incidents.all
    assert (incident.outcome, incident.survivor_commits) == ("given up", 4)


def test_no_smaller_replica_is_advised_where_there_is_none() -> None:
    h = training().killed(5.0, 0)
    for n in range(60):
        h.commit(7.0 + n, 1, 2 + n)
    words = report.compute(Ledger(h.sorted())).advice
    assert not any("--nodes-per-replica" in line for line in words)
