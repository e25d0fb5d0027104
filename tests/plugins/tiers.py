"""Selects the tests of a tier with `--tier`.

Unit tests and stories are in the tier `quick` and all others in `ci`, unless they are marked with `pytest.mark.tier`.
"""

from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
SELECTS = {"quick": ("quick",), "ci": ("quick", "ci"), "long": ("long",)}
QUICK_DIRECTORIES = ("unit/", "stories/")
COLLECTED = pytest.StashKey[list]()
"""All collected tests, including those that are deselected."""


def file_of(item):
    """Returns the path of a test's file, relative to tests/."""
    return item.path.relative_to(TESTS).as_posix()


def name_of(item):
    """Returns a test's ID, without the group that pytest-xdist appends."""
    names = [node.name for node in item.listchain() if isinstance(node, pytest.Class | pytest.Item)]
    return "::".join([f"tests/{file_of(item)}", *names])


def tier_of(item):
    # pytest lists the marks of a parameter set after those of its function, but they are more specific.
    parameter_marks = item.callspec.marks if hasattr(item, "callspec") else []
    marker = next((mark for mark in [*parameter_marks, *item.iter_markers()] if mark.name == "tier"), None)
    if marker is None:
        return "quick" if file_of(item).startswith(QUICK_DIRECTORIES) else "ci"
    if len(marker.args) != 1 or marker.args[0] not in SELECTS:
        raise pytest.UsageError(f"{item.nodeid}: the tier must be one of {', '.join(SELECTS)}")
    return marker.args[0]


def pytest_addoption(parser):
    parser.addoption("--tier", choices=list(SELECTS), help="run only the tests of this tier; ci includes quick")


@pytest.hookimpl(wrapper=True, tryfirst=True)  # before anything else deselects tests
def pytest_collection_modifyitems(config, items):
    config.stash[COLLECTED] = list(items)
    if tier := config.getoption("--tier"):
        config.hook.pytest_deselected(items=[item for item in items if tier_of(item) not in SELECTS[tier]])
        items[:] = [item for item in items if tier_of(item) in SELECTS[tier]]
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    report.test_name = name_of(item)  # for the main process, which sees only reports
    return report
