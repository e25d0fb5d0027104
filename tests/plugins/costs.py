"""The table of recorded CPU times, with which scheduling.py starts the most expensive files first.

`--record-costs` updates the table from the figures of cpu_time.py.
"""

from collections import defaultdict
from typing import NamedTuple

import pytest

from tests.plugins import cpu_time
from tests.plugins.tiers import COLLECTED, TESTS, file_of, name_of, tier_of

TABLE = TESTS / "costs.tsv"
HEADER = "file\ttier\ttests\tCPU seconds"


class Row(NamedTuple):
    """The tests of one file in one tier."""

    file: str
    tier: str
    tests: int
    seconds: float


def read_table(path=TABLE):
    lines = (line.split("\t") for line in path.read_text().splitlines()[1:])
    return [Row(file, tier, int(tests), float(seconds)) for file, tier, tests, seconds in lines]


def write_table(rows, path=TABLE):
    lines = (f"{row.file}\t{row.tier}\t{row.tests}\t{row.seconds:.1f}" for row in sorted(rows))
    path.write_text("\n".join([HEADER, *lines, ""]))


def names_by_row(items):
    """Maps (file, tier) to the names of its tests. The long tier has its own order."""
    names = defaultdict(list)
    for item in items:
        if tier_of(item) != "long":
            names[file_of(item), tier_of(item)].append(name_of(item))
    return names


def updated(rows, names, seconds):
    """Returns the table for the tests in `names`. A row changes only if all of its tests have been measured."""
    old = {(row.file, row.tier): row for row in rows}
    result = []
    for (file, tier), tests in names.items():
        if all(name in seconds for name in tests):
            result.append(Row(file, tier, len(tests), sum(seconds[name] for name in tests)))
        elif (file, tier) in old:
            result.append(old[file, tier])
    return result


def pytest_addoption(parser):
    parser.addoption("--record-costs", action="store_true", help=f"update {TABLE.name} from earlier runs; runs no test")


def pytest_runtestloop(session):
    config = session.config
    if not config.getoption("--record-costs"):
        return None
    if session.testsfailed or config.getoption("file_or_dir") or config.getoption("dist", "no") != "no":
        raise pytest.UsageError("--record-costs must collect all tests: give no paths and no --numprocesses")
    items = config.stash[COLLECTED]
    rows = read_table()
    # pytest skips a whole file if a package that it needs is not installed here.
    skipped = {row.file for row in rows if (TESTS / row.file).exists()} - set(map(file_of, items))
    measured = updated(rows, names_by_row(items), config.cache.get(cpu_time.CACHE_KEY, {}))
    write_table([*measured, *(row for row in rows if row.file in skipped)])
    return True
