"""Runs the long tier for `--minutes`: failed tests first, then those that have not run for the longest time.

tests/long_runs.tsv has the last result of each test. It is committed, so that a new clone continues the rotation.
It names no commits: tests also run on uncommitted changes, and on commits that are rebased later.
"""

import math
import time
from typing import NamedTuple

import pytest

from tests.plugins.tiers import TESTS, name_of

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

    def __init__(self, config):
        self.config = config
        self.runs = read_record(RECORD)
        self.results = {}

    def pytest_runtest_logreport(self, report):
        name = getattr(report, "test_name", report.nodeid)  # the report of a crashed worker has no name
        if not report.passed:
            self.results[name] = OUT_OF_TIME if OUT_OF_TIME in report.longreprtext else report.outcome
        if report.failed:
            self.show_failure(name, report)
        result = self.results.get(name, "passed")
        if report.when == "teardown" and result != OUT_OF_TIME:
            self.runs[name] = LastRun(result, time.strftime("%Y-%m-%d %H:%M", time.gmtime()))
            write_record(self.runs, RECORD)

    def show_failure(self, name, report):
        """pytest shows failures only at the end, which may be hours away."""
        terminal = self.config.pluginmanager.get_plugin("terminalreporter")
        terminal.write_sep("_", name)
        terminal.write_line(report.longreprtext)
        for title, text in report.sections:
            terminal.write_sep("-", title)
            terminal.write_line(text)


def pytest_addoption(parser):
    parser.addoption("--minutes", type=float, help="with --tier=long: start no test after this time")


def pytest_configure(config):
    minutes = config.getoption("--minutes")
    if minutes is None:
        return
    if config.getoption("--tier") != "long" or not minutes > 0:
        raise pytest.UsageError("--minutes needs a positive number, and --tier=long")
    config.stash[DEADLINE] = time.monotonic() + 60 * minutes
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder(config))


def pytest_collection_modifyitems(config, items):
    if DEADLINE in config.stash:
        runs = read_record(RECORD)
        items.sort(key=lambda item: turn(runs.get(name_of(item))))


@pytest.hookimpl(tryfirst=True)  # before the fixtures
def pytest_runtest_setup(item):
    if time.monotonic() > item.config.stash.get(DEADLINE, math.inf):
        pytest.skip(OUT_OF_TIME)
