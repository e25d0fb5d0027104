"""Runs the long tier for `--minutes`: failed tests first, then those that have not run for the longest time.

tests/long_runs.tsv has the last result of each test. It is committed, so that a new clone continues the rotation.
It names no commits: tests also run on uncommitted changes, and on commits that are rebased later.
"""

import math
import time
from typing import NamedTuple

import pytest

from tests.support.plugins.tiers import TESTS

RECORD = TESTS / "long_runs.tsv"
HEADER = "test\tresult\ttime (UTC)"
OUT_OF_TIME = "the time is up"
DEADLINE = pytest.StashKey[float]()


class LastRun(NamedTuple):
    result: str
    time: str


def read_record(path):
    lines = (line.split("\t") for line in path.read_text().splitlines()[1:])
    return {name: LastRun(*fields) for name, *fields in lines}


def write_record(runs, path):
    path.write_text("\n".join([HEADER, *("\t".join([name, *runs[name]]) for name in sorted(runs)), ""]))


def turn(last_run):
    """Returns the sort key of a test. `last_run` is None if it has never run."""
    if last_run is None:
        return 1, ""
    return (0 if last_run.result == "failed" else 2), last_run.time


class Recorder:
    """Runs in the main process, and writes the record after each test, so that an interrupted run counts too."""

    def __init__(self):
        self.runs = read_record(RECORD)
        self.results = {}

    def pytest_runtest_logreport(self, report):
        name = report.nodeid
        if not report.passed:
            self.results[name] = OUT_OF_TIME if OUT_OF_TIME in report.longreprtext else report.outcome
        result = self.results.get(name, "passed")
        if report.when == "teardown" and result != OUT_OF_TIME:
            self.runs[name] = LastRun(result, time.strftime("%Y-%m-%d %H:%M", time.gmtime()))
            write_record(self.runs, RECORD)


def pytest_addoption(parser):
    parser.addoption("--minutes", type=float, help="with --tier=long: start no test after this time")


def pytest_configure(config):
    minutes = config.getoption("--minutes")
    if minutes is None:
        return
    if config.getoption("--tier") != "long" or not minutes > 0:
        raise pytest.UsageError("--minutes needs a positive number, and --tier=long")
    config.stash[DEADLINE] = time.monotonic() + 60 * minutes
    config.pluginmanager.register(Recorder())


def pytest_collection_modifyitems(config, items):
    if DEADLINE in config.stash:
        runs = read_record(RECORD)
        items.sort(key=lambda item: turn(runs.get(item.nodeid)))


@pytest.hookimpl(tryfirst=True)  # before the fixtures
def pytest_runtest_setup(item):
    if time.monotonic() > item.config.stash.get(DEADLINE, math.inf):
        pytest.skip(OUT_OF_TIME)
