"""Reports about lost nodes and replicas that never rejoin."""

from __future__ import annotations

from slurm_ft.core.events import Kind
from slurm_ft.observe import report
from slurm_ft.observe.ledger import Ledger
from tests.support.histories import History


def training() -> History:
    h = History(2)
    for replica in range(2):
        h.launch(0.1, replica).ranks(0.5, replica).joins(1.0, replica).commit(2.0, replica, 1).progressed(2.0, replica)
    return h


def test_incident_blames_the_lost_node_not_the_first_rank_to_fail() -> None:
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


def test_survivor_commits_count_after_a_replica_is_given_up() -> None:
    h = training().killed(5.0, 0)
    h.at(6.0, Kind.STEP_ENDING, 0, then="FAILED", why="no restarts are left").at(
        6.5, Kind.STEP_EXITED, 0, step=1, code=0, what=""
    )
    for n in range(4):
        h.commit(7.0 + n, 1, 2 + n)
    (incident,) = Ledger(h.sorted()).incidents.all
    assert (incident.outcome, incident.survivor_commits) == ("given up", 4)


def test_single_node_replicas_get_no_advice_to_shrink() -> None:
    h = training().killed(5.0, 0)
    for n in range(60):
        h.commit(7.0 + n, 1, 2 + n)
    advice = report.compute(Ledger(h.sorted())).advice
    assert not any("--nodes-per-replica" in line for line in advice)
