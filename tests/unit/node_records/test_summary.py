"""Which nodes are bad, and what one dishonest user can do about it."""

import pytest

from slurm_ft.node_records.record import DAY, Cause
from slurm_ft.node_records.summary import Summary
from tests.unit.node_records.samples import ALICE, BOB, HOUR, MALLORY, YESTERDAY, record

TWO_WITNESSES = [(ALICE, record(failed="b")), (BOB, record(failed="b"))]


def summary(records, since=YESTERDAY - 6 * DAY, until=YESTERDAY + DAY):
    return Summary(records, since, until)


def test_node_that_failed_two_users_is_bad_until_the_failures_expire():
    assert summary(TWO_WITNESSES).bad_nodes() == ["b"]
    assert summary(TWO_WITNESSES, since=YESTERDAY + 1).bad_nodes(ALICE) == []


def test_one_user_marks_a_node_only_for_their_own_runs():
    records = [(MALLORY, record(failed="b", run=run)) for run in range(50)] + [(ALICE, record())]
    assert summary(records).bad_nodes(ALICE) == []
    assert summary(records).bad_nodes(MALLORY) == ["b"]


def test_second_failing_node_does_not_excuse_the_first():
    records = [(ALICE, record(failed="b c", hours=0.1)), (BOB, record(failed="b", hours=0.1))]
    assert summary(records).bad_nodes() == ["b"]
    assert summary(records).bad_nodes(ALICE) == ["b", "c"]


def normal_cluster(hours_per_failure):
    """Each job uses one node. Node `busy` gets ten times as many jobs, and fails ten times as often."""
    nodes = ["busy"] * 10 + [f"n{number}" for number in range(20)]
    jobs = hours_per_failure // 24
    return [
        (user, record(node, failed=node if job == 0 else "", hours=24))
        for user in (ALICE, BOB)
        for node in nodes
        for job in range(jobs)
    ]


@pytest.mark.parametrize("hours_per_failure", [48, 480])
def test_busy_node_with_the_usual_failure_rate_is_not_bad(hours_per_failure):
    result = summary(normal_cluster(hours_per_failure))
    assert result.by_node["busy"].failures == 20
    assert result.bad_nodes(ALICE) == []


def test_one_user_cannot_turn_normal_failures_into_a_bad_record():
    slander = [(MALLORY, record("busy", failed="busy", hours=0.01))] * 500
    padding = [(MALLORY, record("x,y,z", hours=24))] * 500
    assert summary(normal_cluster(48) + slander + padding).bad_nodes(ALICE) == []


@pytest.mark.parametrize(
    "lies",
    [
        [record("b", hours=24)] * 2000,
        [record(failed="a c")] * 2000,
        [record("a,b", failed="a b")] * 2000,
    ],
    ids=["healthy hours", "failures elsewhere", "failures everywhere"],
)
def test_one_user_cannot_hide_a_bad_node(lies):
    assert summary(TWO_WITNESSES + [(MALLORY, lie) for lie in lies]).bad_nodes() == ["b"]


def test_invented_node_names_are_bounded():
    floods = (record(",".join(f"n{run}-{number}" for number in range(16_000)), run=run) for run in range(5))
    assert len(summary((MALLORY, flood) for flood in floods).by_user[MALLORY].seconds) == 48_000


def test_totals_count_runs_once_and_only_the_hours_in_the_range():
    records = [*TWO_WITNESSES, (ALICE, record(failed="b", hours=4, start=YESTERDAY + HOUR, cause=Cause.NODE_LOST))]
    result = summary(records, until=YESTERDAY + 2 * HOUR)
    losses = result.by_node["b"]
    assert losses.causes == {Cause.GPU_ERROR: 2, Cause.NODE_LOST: 1}
    assert (len(losses.runs), losses.users, losses.gpu_seconds) == (2, {ALICE, BOB}, 12 * HOUR)
    assert (result.seconds_on("b"), result.node_seconds) == (3 * HOUR, 9 * HOUR)
