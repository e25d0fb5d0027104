"""Distributes the tests over the workers of pytest-xdist, and runs those marked `serial` alone."""

import fcntl
from collections import Counter
from pathlib import Path

import pytest

from tests.plugins import costs
from tests.plugins.tiers import file_of

GROUPS = {
    # These create bridges and remove stale ones, which is not safe concurrently.
    "network": (
        "kubernetes/",
        "cluster/test_network.py",
        "cluster/test_keeper_copies.py",
        "cluster/test_rehearsal.py",
        "cluster/test_front_ends.py",
    ),
    "native": ("native/", "gpu/", "cluster/test_fault_experiment.py"),
    "centre": ("centre/",),
}
"""Tests that share one worker, because they conflict or share a build. Other tests are grouped by file."""


def group_of(path):
    return next((name for name, prefixes in GROUPS.items() if path.startswith(prefixes)), path)


@pytest.hookimpl(tryfirst=True)  # before xdist reads the markers
def pytest_collection_modifyitems(config, items):
    tier = config.getoption("--tier")
    seconds = Counter()
    for row in costs.read_table():
        if tier != "quick" or row.tier == "quick":
            seconds[group_of(row.file)] += row.seconds

    def group(item):
        return "serial" if item.get_closest_marker("serial") else group_of(file_of(item))

    if tier != "long":
        # Expensive groups start first, so that all workers finish together. Serial tests then find them nearly idle.
        items.sort(key=lambda item: (group(item) == "serial", -seconds[group(item)]))
    for item in items:
        if tier != "long" or group(item) in GROUPS:  # a long test has its own turn, whatever its file
            item.add_marker(pytest.mark.xdist_group(group(item)))


@pytest.hookimpl(wrapper=True, tryfirst=True)  # outside the test's timeout
def pytest_runtest_protocol(item):
    if not hasattr(item.config, "workerinput"):
        return (yield)
    shared = Path(item.config.option.basetemp).parent
    with open(shared / "machine.lock", "w") as machine:
        # A serial test holds the queue while it waits for the machine, so that no other test starts meanwhile.
        with open(shared / "queue.lock", "w") as queue:
            fcntl.flock(queue, fcntl.LOCK_EX)
            fcntl.flock(machine, fcntl.LOCK_EX if item.get_closest_marker("serial") else fcntl.LOCK_SH)
        try:
            return (yield)
        finally:
            fcntl.flock(machine, fcntl.LOCK_UN)  # closing is not enough if the test has forked
