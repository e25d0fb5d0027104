"""No test or script imports a test file, so each test file can be changed or deleted by itself."""

import re

import pytest

from tests.unit.docs.project_files import FILES, ROOT

IMPORT = re.compile(r"^ *(?:from [\w.]+ )?import (?:\([^)]*\)|[\w., ]+)", re.MULTILINE)
"""Matches text, so it also finds the imports of a program in a multiline string."""


def imports_of_tests(source: str) -> list[str]:
    return [statement.strip() for statement in IMPORT.findall(source) if re.search(r"\btest_", statement)]


def test_nothing_imports_a_test_file():
    found = [
        f"{path.relative_to(ROOT)}: {statement}"
        for path in FILES
        if path.suffix in (".py", "") and path.relative_to(ROOT).parts[0] in ("tests", "scripts")
        for statement in imports_of_tests(path.read_text(encoding="utf-8", errors="replace"))
    ]
    assert not found, "move what these files import into a shared module"


@pytest.mark.parametrize(
    "statement", ["import tests.test_a", "from test_a import b", "from . import test_a", "from a import (\n test_b,\n)"]
)
def test_each_form_of_import_is_found(statement):
    assert imports_of_tests(f"import latest_step  # for test_a.py\n    {statement}\n") == [statement]
