"""Decides which failed tests runner.py may run a second time.

With hundreds of process tests on a loaded machine, a rare stall would fail many runs. But a wrong model that appears in
one run of ten is a race in slurm-ft, and a second try would hide it.
"""

import subprocess

import pytest

from tests.support.plugins.tiers import is_long, is_unit_test, name_of
from tests.support.waiting import WaitTimeout

MAX_RERUNS = 3
COMPARING_FOLDERS = (
    "processes/train/",
    "processes/frameworks/",
    "processes/same_training/",
    "gpus/emulated/",
    "gpus/native/",
)
"""Nearly all of their tests judge tensors or data, so they need no marker `compares`."""
TIMEOUTS = (WaitTimeout, TimeoutError, subprocess.TimeoutExpired)


def may_be_rerun(reports):
    """Returns whether a test has failed, and each of its failures allows a second try."""
    failures = [report for report in reports if report.failed]
    return bool(failures) and all(getattr(report, "allows_rerun", False) for report in failures)


def is_only_a_timeout(error):
    """A timeout in a `finally` block must not hide the failed assertion before it."""
    if not isinstance(error, TIMEOUTS):
        return False
    return error.__context__ is None or is_only_a_timeout(error.__context__)


def allows_rerun(item, call):
    # The next run of the long tier repeats its failures.
    if is_unit_test(name_of(item)) or is_long(item):
        return False
    compares = item.get_closest_marker("compares") or name_of(item).startswith(COMPARING_FOLDERS)
    # A shared fixture may find the fault of an earlier test, which the rerun would omit.
    may_concern_other_tests = call.when == "teardown"
    if compares or may_concern_other_tests:
        return is_only_a_timeout(call.excinfo.value)
    return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if report.failed and call.excinfo:
        report.allows_rerun = allows_rerun(item, call)
    return report
