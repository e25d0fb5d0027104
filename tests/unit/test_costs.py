"""The table of recorded CPU times."""

from tests.plugins import costs
from tests.plugins.costs import Row


def test_recording_changes_only_rows_that_were_measured_completely(tmp_path):
    rows = [Row(file, "ci", 1, 9.0) for file in ("deleted.py", "measured.py", "partly.py")]
    names = {("measured.py", "ci"): ["a", "b"], ("partly.py", "ci"): ["c", "d"], ("new.py", "ci"): ["e"]}
    costs.write_table(costs.updated(rows, names, {"a": 1.0, "b": 2.5, "c": 4.0}), tmp_path / "costs.tsv")
    assert costs.read_table(tmp_path / "costs.tsv") == [Row("measured.py", "ci", 2, 3.5), rows[2]]
