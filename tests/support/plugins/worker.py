"""A fork of pytest that runs one batch of tests, and sends their reports to the main process.

It inherits the collected tests and their imports. Whatever the tests leave behind, such as globals, threads, variables
and descriptors, ends with it.
"""

import atexit
import contextlib
import faulthandler
import multiprocessing
import os
import signal
import sys
import tempfile
import traceback
import warnings
import weakref
from collections import deque

import pytest
from _pytest.runner import runtestprotocol

from slurm_ft.util.processes import die_with_parent

SLOT = pytest.StashKey[int]()
"""In a worker, a number below `--jobs` that no other running worker has."""


class Worker:
    """The main process's handle of a worker."""

    def __init__(self, session, batch, slot):
        self.config = session.config
        self.alone = batch.alone
        self.slot = slot
        self.unfinished = deque(batch.items)
        self.reports = []  # of the test in progress
        self.exit_code = None
        self.connection, sender = multiprocessing.Pipe(duplex=False)

        folder = self.config._tmp_path_factory.mktemp("worker")
        tie_to_parent = die_with_parent(os.getpid(), signal.SIGKILL)
        sys.stdout.flush()  # or the fork would print it again
        self.pid = os.fork()
        if self.pid == 0:
            try:
                tie_to_parent()
                self.config.stash[SLOT] = slot
                separate_from_parent(self.config, folder)
                run_tests(session, batch.items, sender)
                os._exit(0)
            except Exception:
                traceback.print_exc()
            finally:
                os._exit(1)  # a fork must never return into the main loop
        sender.close()

    def poll(self):
        """Yields each newly finished test with its reports, and sets `exit_code` once the worker has exited."""
        self.reap(os.WNOHANG)  # its pipe stays open if a process that a test has forked is still alive
        decode = self.config.hook.pytest_report_from_serializable
        while self.connection.poll():
            try:
                message = self.connection.recv()
            except (EOFError, OSError):
                self.reap()
                break
            report = decode(config=self.config, data=message)
            self.reports.append(report)
            if report.when == "teardown":
                reports, self.reports = self.reports, []
                yield self.unfinished.popleft(), reports

    def reap(self, flags=0):
        if self.exit_code is None:
            exited, status = os.waitpid(self.pid, flags)
            if exited:
                self.exit_code = os.waitstatus_to_exitcode(status)

    def interrupt(self):
        """Makes the worker tear down its fixtures and exit."""
        if self.exit_code is None:
            os.kill(self.pid, signal.SIGINT)

    def join(self):
        """Waits for the worker's exit, and discards its remaining reports."""
        while self.exit_code is None:
            self.connection.poll(0.1)
            list(self.poll())
        self.connection.close()
        if self.exit_code:  # its fixtures may not have ended their processes
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGTERM)


class Forwarder:
    """A worker's plugin. It keeps the reports from all other plugins, which get them in the main process."""

    def __init__(self, sender):
        self.sender = sender

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item, nextitem):
        runtestprotocol(item, log=False, nextitem=nextitem)
        return True

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # after all other plugins have added to the report
    def pytest_runtest_makereport(self, item):
        report = yield
        self.sender.send(item.config.hook.pytest_report_to_serializable(config=item.config, report=report))
        return report

    @pytest.hookimpl(trylast=True)
    def pytest_exception_interact(self, node):
        """pytest has just cancelled the timeouts of a failed test, whose teardown may hang too."""
        exit_after_timeout(node.config)


def exit_after_timeout(config):
    faulthandler.dump_traceback_later(float(config.getini("timeout")), exit=True, file=sys.__stderr__)


def separate_from_parent(config, folder):
    # Linux shares the CPU between sessions (autogroup), and each agent of a run starts its own. In a common session,
    # all workers and the commands that they call would together get the share of one agent.
    os.setsid()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    config._tmp_path_factory._basetemp = folder

    # Log handlers hold the objects of the capture files, so only the descriptors below them are replaced.
    if config.getoption("capture") == "fd":
        capture = config.pluginmanager.get_plugin("capturemanager")._global_capturing
        for stream in (capture.out, capture.err):
            with tempfile.TemporaryFile() as file:
                os.dup2(file.fileno(), stream.tmpfile.fileno(), inheritable=False)

    # The temporary directories of imported modules must outlast this process.
    for finalizer in list(weakref.finalize._registry):
        finalizer.atexit = False


def run_tests(session, items, sender):
    session.config.pluginmanager.register(Forwarder(sender))
    try:
        for item, next_item in zip(items, [*items[1:], None], strict=True):
            session.config.hook.pytest_runtest_protocol(item=item, nextitem=next_item)
    finally:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        exit_after_timeout(session.config)
        session._setupstate.teardown_exact(None)  # fixtures remain only after an interrupt
        warnings.simplefilter("ignore", ResourceWarning)  # as at a normal exit, where pytest's filters are gone
        atexit._run_exitfuncs()
        sys.stdout.flush()
