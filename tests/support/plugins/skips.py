"""With `--strict-skips`, a run fails if it skips a test that CI's machine should be able to run.

Otherwise CI would stay green after a failed installation of Slurm or Kubernetes, without their tests.
"""

import re

import pytest

EXPECTED = (
    # CI does not install these. scripts/dev/slurm_matrix, version_matrix and runs by hand cover them.
    r"needs (deepspeed|DeepSpeed)$",
    r"pyslurm is not installed$",
    r"torchtitan 0\.3 parses these options itself$",
    r"needs torchtitan 0\.[45]$",
    r"torch 2\.16 has only nccl2$",
    r".* has no --stepmgr$",
    r"no nccl\.h here",
    # scripts/dev/python_check covers these.
    r"needs Python 3\.1[45]$",
    # These come from Debian experimental and sid, which change daily.
    r"the ROCm headers cannot be fetched",
    r"HIP's runtime cannot be fetched",
    r"the archive has ROCm",
    r"the package archive did not answer",
)
"""Patterns for the beginning of a skip's reason."""


class UnexpectedSkips:
    """Runs in the main process, which gets the reports of all workers."""

    def __init__(self):
        self.reasons = {}

    def note(self, report):
        if not report.skipped or hasattr(report, "wasxfail"):
            return
        _, _, message = report.longrepr
        reason = message.removeprefix("Skipped: ")
        if not any(re.match(pattern, reason) for pattern in EXPECTED):
            self.reasons[report.nodeid] = reason

    def pytest_collectreport(self, report):  # `importorskip` may skip a whole file
        self.note(report)

    def pytest_runtest_logreport(self, report):
        self.note(report)

    def pytest_sessionfinish(self, session):
        if self.reasons and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter):
        if self.reasons:
            terminalreporter.section("FAILED: skips that tests/support/plugins/skips.py does not expect", red=True)
            for name, reason in sorted(self.reasons.items()):
                terminalreporter.line(f"unexpected skip of {name}: {reason}")


def pytest_addoption(parser):
    parser.addoption("--strict-skips", action="store_true", help="fail if a test is skipped that CI should run")


def pytest_configure(config):
    if config.getoption("--strict-skips"):
        config.pluginmanager.register(UnexpectedSkips())
