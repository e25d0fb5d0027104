"""scripts/experiments/without_repairs runs outside CI, so check here that its rows still apply."""

import re
from xml.etree import ElementTree

import pytest

from tests.gpus.native.toolchain import ROOT, load_file
from tests.support.plugins.tiers import COLLECTED, covers, is_in_gate, is_long, name_of

script = load_file(ROOT / "scripts" / "experiments" / "without_repairs", "without_repairs")
ROWS = script.load_rows()


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.name)
def test_the_mutation_applies_and_its_test_exists(row):
    assert row.new != row.old
    compile(row.mutate((ROOT / row.file).read_text()), row.file, "exec")
    file, _, name = row.test.partition("::")
    function = name.partition("[")[0]
    assert re.search(rf"^def {function}\(", (ROOT / file).read_text(), re.MULTILINE), f"{row.test} does not exist"


def test_the_gate_runs_the_test_of_every_row(pytestconfig):
    tests = sorted({row.test.removeprefix("tests/") for row in ROWS})
    assert [test for test in tests if not is_in_gate(test)] == []

    # A row that names no parameters needs all of them.
    long_tests = [name_of(item) for item in pytestconfig.stash[COLLECTED] if is_long(item)]
    assert [name for name in long_tests if any(covers(test, name) for test in tests)] == []


def test_names_are_unique():
    assert len({row.name for row in ROWS}) == len(ROWS)


@pytest.mark.parametrize("source", ["b = 1", "a = 1; a = 1"])
def test_snippet_must_identify_one_place(source):
    with pytest.raises(ValueError, match="times in file"):
        script.Row("name", "file", "a = 1", "pass", "test").mutate(source)


@pytest.mark.parametrize(
    ("result", "status"),
    [
        ("", "passed"),
        ('<failure message="assert 1 == 2"/>', "failed"),
        ('<skipped message="needs torch"/>', "skipped"),
        ('<error message="failed on setup"/>', "error"),
        ('<failure message="Failed: Timeout (&gt;600.0s) from pytest-timeout."/>', "timed out"),
    ],
)
def test_only_a_failure_of_the_test_itself_counts(result, status):
    case = ElementTree.fromstring(f'<testcase name="test_it">{result}</testcase>')
    assert script.outcome_of(case).status == status
