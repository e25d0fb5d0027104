"""Selects the tests of a tier with `--tier`, by the lists in tests/tiers.toml and the marker `long`."""

import tomllib
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[2]
TIERS = ("quick", "gate", "all", "long")
UNIT_FOLDERS = ("unit/", "simulations/stories/")
COLLECTED = pytest.StashKey[list]()
"""All collected tests, including those that are deselected."""

_LISTS = tomllib.loads((TESTS / "tiers.toml").read_text())
SLOW_UNIT_TESTS = _LISTS["quick"]["omitted_unit_tests"]
QUICK_PROCESS_TESTS = _LISTS["quick"]["process_tests"]
GATE_PROCESS_TESTS = _LISTS["gate"]["process_tests"] + QUICK_PROCESS_TESTS


def name_of(item):
    """Returns a test's ID relative to tests/, as the lists have it."""
    return item.nodeid.removeprefix("tests/")


def file_of(name):
    return name.partition("::")[0]


def covers(entry, name):
    """Returns whether an entry of a list is this test, its function or its file."""
    return name == entry or name.startswith((f"{entry}::", f"{entry}["))


def is_listed(name, entries):
    return any(covers(entry, name) for entry in entries)


def is_unit_test(name):
    return name.startswith(UNIT_FOLDERS)


def is_in_gate(name):
    return is_unit_test(name) or is_listed(name, GATE_PROCESS_TESTS)


def is_quick(name):
    if is_unit_test(name):
        return not is_listed(name, SLOW_UNIT_TESTS)
    return is_listed(name, QUICK_PROCESS_TESTS)


def is_long(item):
    return item.get_closest_marker("long") is not None


def is_in_tier(item, tier):
    if is_long(item):
        return tier == "long"
    if tier == "quick":
        return is_quick(name_of(item))
    if tier == "gate":
        return is_in_gate(name_of(item))
    return tier == "all"


def has_tests_in_tier(file, tier):
    """Decides without importing the file, because imports take most of the time of a collection."""
    if tier == "quick":
        return is_quick(file) or file in map(file_of, QUICK_PROCESS_TESTS)
    if tier == "gate":
        return is_unit_test(file) or file in map(file_of, GATE_PROCESS_TESTS)
    return True


def check_lists(items):
    """Refuses an entry that selects nothing. A test would otherwise leave the gate when it is renamed."""
    collected_files = {file_of(name_of(item)) for item in items}
    names = [name_of(item) for item in items if not is_long(item)]
    for entry in GATE_PROCESS_TESTS + SLOW_UNIT_TESTS:
        file = file_of(entry)
        matches_a_test = any(covers(entry, name) for name in names)
        is_test_file = (TESTS / file).is_file() and Path(file).match("test_*.py")
        was_not_imported = is_test_file and file not in collected_files
        if not matches_a_test and not was_not_imported:
            raise pytest.UsageError(
                f"tests/tiers.toml lists {entry}, which is no test file or test, or is marked `long`"
            )


def pytest_addoption(parser):
    parser.addoption("--tier", choices=TIERS, help="run only this tier; gate includes quick, and all includes gate")


def pytest_ignore_collect(collection_path, config):
    if not collection_path.match("test_*.py") or not collection_path.is_relative_to(TESTS):
        return None
    file = collection_path.relative_to(TESTS).as_posix()
    return None if has_tests_in_tier(file, config.getoption("--tier")) else True


@pytest.hookimpl(wrapper=True, tryfirst=True)  # before anything else deselects tests
def pytest_collection_modifyitems(config, items):
    config.stash[COLLECTED] = list(items)
    if tier := config.getoption("--tier"):
        has_whole_files = not config.getoption("file_or_dir") and not config.getoption("--lf", False)
        if has_whole_files:
            check_lists(items)
        config.hook.pytest_deselected(items=[item for item in items if not is_in_tier(item, tier)])
        items[:] = [item for item in items if is_in_tier(item, tier)]
    return (yield)
