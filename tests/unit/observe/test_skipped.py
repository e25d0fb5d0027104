"""The report's counts of skipped data and committed steps."""

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.observe import report
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.skipped import Skipped, data_lines
from tests.histories import History


def history(exact, again=False, skipped_step=None):
    """Ten steps, each reported after its commit. Replica 1 dies in step 4, and is healed in step 7."""
    h = History(2)
    for replica in range(2):
        h.launch(0.1, replica).ranks(0.5, replica).joins(2.0, replica).progressed(5.0, replica)
    h.at(3, Kind.DATA_MODE, 0, attempt=1, exact=exact, skipped_step=skipped_step)
    for step in range(10):
        h.commit(10 + step, 0, step, lost=1, again=again and step == 4)
        if not 4 <= step < 7:
            h.commit(10 + step, 1, step, attempt=1 if step < 4 else 2, lost=1)
    h.killed(13.3, 1).commit(13.5, 0, 4, committed=False, lost=1).cleared(13.6, 1).ranks(14, 1, 2)
    h.at(16.9, Kind.PHASE, 1, attempt=2, rank=0, phase="healed", source="peer", source_step=7)
    h.at(19.5, Kind.PROGRESS, 0, attempt=1, step=10)
    return h


def run(**options):
    return report.compute(Ledger(history(**options).sorted()))


def test_last_lines_prefer_the_programs_own_count():
    h = history(exact=False)
    [estimate] = data_lines(Ledger(h.sorted()))
    assert estimate.startswith("skipped data: 5 of 21 ")
    h.at(19.6, Kind.BATCHES, 0, attempt=1, trained=16, skipped=0, taken_over=2)
    assert data_lines(Ledger(h.sorted())) == [
        "skipped data: 0 of 16 replica batches; 2 left by absent replicas were trained later",
        "repeated data: none because of failures",
    ]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"exact": False}, Skipped(16, 4, 1)),
        ({"exact": False, "again": True}, Skipped(16, 4, 0)),
        ({"exact": True}, Skipped(20, 0, 0)),
        ({"exact": True, "skipped_step": 2}, Skipped(18, 0, 2)),
    ],
)
def test_skipped_batches(options, expected):
    result = run(**options)
    assert result.skipped == expected
    assert any(line.startswith("skipped data") for line in report.lines(result)) == bool(expected.total)


def test_step_that_is_reported_after_its_commit_counts():
    assert run(exact=True).steps == report.StepTotals(10, 10, "training")
