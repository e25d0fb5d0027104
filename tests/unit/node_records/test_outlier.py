"""One user cannot distort the failure rates that `plan` takes from the records."""

import os

import pytest

from slurm_ft.node_records.record import DAY
from slurm_ft.node_records.summary import Summary
from slurm_ft.plan import rates
from tests.unit.node_records.samples import ALICE, BOB, MALLORY, YESTERDAY, record

MANY_NODES = ",".join(f"n{number}" for number in range(10_000))
LIES = {
    "healthy hours": [record(MANY_NODES, hours=24)],
    "failures": [record(failed="a b c")] * 100,
    "failures in no time": [record(failed="a", hours=0)] * 20,
}


def honest(user, failures=5, days=100):
    return [(user, record("a", failed="a" * (day < failures), hours=24)) for day in range(days)]


def found(records):
    return rates.from_records(Summary(records, YESTERDAY, YESTERDAY + DAY), "the site")


@pytest.mark.parametrize("lie", LIES)
@pytest.mark.parametrize("others", [(ALICE, BOB), (os.geteuid(),)], ids=["two others", "only the reader"])
def test_one_user_cannot_distort_the_rate(lie, others):
    truth = [item for user in others for item in honest(user)]
    result = found(truth + [(MALLORY, item) for item in LIES[lie]])
    assert result.total == pytest.approx(0.05 / DAY)
    assert f"except those of {MALLORY}," in result.source


@pytest.mark.parametrize(
    ("records", "failures", "days"),
    [
        (honest(ALICE, 50, 1000) + honest(BOB, 0, 10) + honest(MALLORY, 0, 10), 50, 1020),
        (honest(ALICE, 50, 1000) + honest(BOB, 50, 1000) + honest(MALLORY, 30, 100), 130, 2100),
        (honest(ALICE, 1) + honest(MALLORY, 90), 91, 200),
        (honest(ALICE, 1) + honest(BOB, 1) + honest(os.geteuid(), 90), 92, 300),
    ],
    ids=["the only large user", "little effect", "one word against another", "the reader"],
)
def test_other_differences_count(records, failures, days):
    assert found(records).total == pytest.approx(failures / days / DAY)
