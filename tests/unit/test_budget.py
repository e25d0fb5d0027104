"""The recorded CPU time of each tier fits its budget. Nothing here depends on the time of this run."""

import pytest

from tests.plugins import budget
from tests.plugins.budget import Row
from tests.plugins.tiers import COLLECTED


@pytest.mark.parametrize("tier", budget.BUDGETS)
def test_tier_fits_its_budget(tier):
    hint = "make tests cheaper, or move variants to a later tier: see CONTRIBUTING.md"
    assert budget.total(budget.read_table(), tier) <= budget.BUDGETS[tier], hint


def test_every_collected_file_has_a_recorded_cost(pytestconfig):
    names = budget.names_by_row(pytestconfig.stash[COLLECTED])
    files = budget.unrecorded(budget.read_table(), names)
    assert not files, f"record their costs: scripts/test --all {' '.join(files)} && .venv/bin/pytest --record-costs"


def test_ci_includes_the_quick_tier():
    rows = [Row("unit/test_a.py", "quick", 9, 2.0), Row("local/test_b.py", "ci", 1, 30.0)]
    assert budget.total(rows, "quick") == 2.0
    assert budget.total(rows, "ci") == 32.0


@pytest.mark.parametrize(
    ("file", "tier", "count", "recorded"),
    [
        ("unit/test_a.py", "quick", 3, True),
        ("unit/test_a.py", "ci", 1, False),
        ("unit/test_new.py", "quick", 1, False),
        ("local/test_b.py", "ci", 1, True),
        ("local/test_b.py", "ci", 2, True),
        ("local/test_b.py", "ci", 3, False),
        ("local/test_b.py", "quick", 1, False),
    ],
)
def test_new_files_and_new_process_tests_must_be_recorded(file, tier, count, recorded):
    rows = [Row("unit/test_a.py", "quick", 2, 0.1), Row("local/test_b.py", "ci", 2, 30.0)]
    assert budget.unrecorded(rows, {(file, tier): ["test"] * count}) == ([] if recorded else [f"tests/{file}"])


def test_recording_changes_only_rows_that_were_measured_completely(tmp_path):
    rows = [Row(file, "ci", 1, 9.0) for file in ("deleted.py", "measured.py", "partly.py")]
    names = {("measured.py", "ci"): ["a", "b"], ("partly.py", "ci"): ["c", "d"], ("new.py", "ci"): ["e"]}
    budget.write_table(budget.updated(rows, names, {"a": 1.0, "b": 2.5, "c": 4.0}), tmp_path / "costs.tsv")
    assert budget.read_table(tmp_path / "costs.tsv") == [Row("measured.py", "ci", 2, 3.5), rows[2]]
