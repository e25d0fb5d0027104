"""scripts/experiments/without_repairs runs outside CI, so check here that its removals still apply."""

import pytest

from tests.native.toolchain import ROOT, load_file

script = load_file(ROOT / "scripts" / "experiments" / "without_repairs", "without_repairs")


@pytest.mark.parametrize("row", script.ROWS, ids=lambda row: row.name)
def test_the_removal_applies_and_its_test_exists(row):
    source = (ROOT / row.file).read_text()
    matches = source.count(row.old)
    assert matches == 1, "update this row of scripts/experiments/without_repairs"
    compile(source.replace(row.old, row.new), row.file, "exec")
    file, _, name = row.test.partition("::")
    assert f"def {name.partition('[')[0]}(" in (ROOT / file).read_text()
