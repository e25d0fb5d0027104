"""Measures the CPU time of each test under pytest-xdist, with all the processes that it starts.

The total and the most expensive tests are printed after a run. The last figure of each test is kept in pytest's cache,
for costs.py. No test fails because of these figures.
"""

import contextlib
import os
import shlex
import sys
from pathlib import Path

import pytest

from tests.plugins import reaper

CACHE_KEY = "slurm-ft/cpu-seconds"
SHOWN = 20
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


def tree_ticks(pid):
    """Returns the CPU time of a process and its descendants, including those that have been reaped."""
    ticks = 0
    with contextlib.suppress(OSError):  # it has just been reaped, and its parent is read later
        for task in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(OSError):
                ticks += sum(map(tree_ticks, Path(f"/proc/{pid}/task/{task}/children").read_text().split()))
        fields = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
        ticks += sum(map(int, fields[11:15]))  # utime, stime, cutime, cstime
    return ticks


class Meter:
    """Runs in a worker. Each test is charged the time since the previous one, so that none is lost."""

    def __init__(self, root):
        self.root = root
        self.ticks = 0

    def pytest_collection_finish(self):
        self.ticks = tree_ticks(self.root)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call):
        report = yield
        if call.when == "teardown":
            before = self.ticks
            self.ticks = tree_ticks(self.root)
            # The total can fall: the kernel discards the times of processes that end with their PID namespace.
            report.cpu_seconds = max(0, self.ticks - before) / TICKS_PER_SECOND
        return report


class Summary:
    """Runs in the main process, and collects the workers' figures."""

    def __init__(self, config):
        self.config = config
        self.seconds = {}

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_setupnodes(self, specs):
        for spec in specs:
            spec.python = shlex.join([sys.executable, "-I", "-S", reaper.__file__, sys.executable])

    def pytest_runtest_logreport(self, report):
        if hasattr(report, "cpu_seconds"):
            self.seconds[report.test_name] = report.cpu_seconds

    def pytest_sessionfinish(self):
        if self.seconds and hasattr(self.config, "cache"):
            self.config.cache.set(CACHE_KEY, self.config.cache.get(CACHE_KEY, {}) | self.seconds)

    def pytest_terminal_summary(self, terminalreporter):
        if self.seconds:
            terminalreporter.section(f"{sum(self.seconds.values()):.0f} CPU seconds; the most expensive tests")
            for name in sorted(self.seconds, key=self.seconds.get, reverse=True)[:SHOWN]:
                terminalreporter.line(f"{self.seconds[name]:6.1f}  {name}")


def pytest_configure(config):
    root = os.environ.pop(reaper.VARIABLE, None)  # a nested pytest must not inherit it
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Summary(config))
    elif root:
        config.pluginmanager.register(Meter(int(root)))
