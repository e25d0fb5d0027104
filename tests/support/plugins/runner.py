"""With `--jobs`, collects the tests once, and runs them stage by stage in forked workers.

pytest-xdist does not fit: each of its workers collects all tests again, and then lives for thousands of them.
"""

import gc
import multiprocessing.connection
import signal
import time
from collections import deque

import pytest

from tests.support.plugins.diagnostics import show_failure
from tests.support.plugins.reruns import MAX_RERUNS, may_be_rerun
from tests.support.plugins.scheduling import Batch, Stage, batches_of
from tests.support.plugins.worker import Worker

POLL_SECONDS = 0.2


class Runner:
    """Runs in the main process, which runs no test itself."""

    def __init__(self, session, jobs):
        self.session = session
        self.jobs = jobs
        self.terminal = session.config.pluginmanager.get_plugin("terminalreporter")
        self.queue = deque()
        self.workers = []
        self.first_failures = {}  # of the tests that get a second try
        self.awaiting_rerun = []
        self.second_outcomes = {}
        self.unit_tests_failed = False

    def run(self):
        # A signal to this process group misses the workers, which have their own sessions.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        try:
            for stage in Stage:
                self.run_stage(stage)
        finally:
            for worker in self.workers:
                worker.interrupt()
            for worker in self.workers:
                worker.join()
            for item in self.awaiting_rerun:
                self.publish(item, self.first_failures[item])

    def run_stage(self, stage):
        started = time.monotonic()
        earlier_failures = self.session.testsfailed
        self.queue.extend(batches_of(stage, self.session.items))
        if not self.queue:
            return
        if self.unit_tests_failed:
            self.session.shouldfail = "unit tests failed, so the process tests did not run"
            raise self.session.Failed(self.session.shouldfail)

        while self.queue or self.workers:
            # Other batches pass one that needs the whole machine. Or the workers would idle until the longest ends.
            while batch := next(filter(self.has_room_for, self.queue), None):
                self.queue.remove(batch)
                self.start(batch)
            multiprocessing.connection.wait([worker.connection for worker in self.workers], POLL_SECONDS)
            for worker in list(self.workers):
                self.attend(worker)
            if reason := self.session.shouldfail or self.session.shouldstop:
                raise self.session.Failed(reason)

        failures = self.session.testsfailed - earlier_failures
        self.unit_tests_failed = stage is Stage.UNIT and failures > 0
        minutes, seconds = divmod(round(time.monotonic() - started), 60)
        outcome = f"{failures} failed" if failures else "passed"
        self.terminal.write_line(f"\n{stage.value}: {outcome} in {minutes} min {seconds} s")

    def has_room_for(self, batch):
        needs_whole_machine = batch.alone or any(worker.alone for worker in self.workers)
        return len(self.workers) < (1 if needs_whole_machine else self.jobs)

    def start(self, batch):
        free_slots = set(range(self.jobs)) - {worker.slot for worker in self.workers}
        self.workers.append(Worker(self.session, batch, min(free_slots)))

    def attend(self, worker):
        for item, reports in worker.poll():
            self.judge(item, reports)
        if worker.exit_code is None:
            return

        worker.join()
        self.workers.remove(worker)
        if worker.unfinished:
            crashed, *others = worker.unfinished
            self.judge(crashed, worker.reports + crash_reports(crashed, worker.exit_code))
            if others:
                self.queue.appendleft(Batch(others, worker.alone))

    def judge(self, item, reports):
        """Publishes a test's result, or queues its second try for the end of the stage."""
        if item in self.awaiting_rerun:
            self.judge_rerun(item, reports)
        elif may_be_rerun(reports) and len(self.first_failures) < MAX_RERUNS:
            self.first_failures[item] = reports
            self.awaiting_rerun.append(item)
            self.queue.append(Batch([item], alone=True))
            self.terminal.write_line(
                f"\n{item.nodeid} failed, and gets rerun {len(self.first_failures)} of {MAX_RERUNS}"
            )
        else:
            self.publish(item, reports)

    def judge_rerun(self, item, reports):
        self.awaiting_rerun.remove(item)
        if any(report.skipped for report in reports):  # a skip disproves nothing
            self.publish(item, self.first_failures[item])
            return
        passed = all(report.passed for report in reports)
        self.second_outcomes[item] = "FLAKY" if passed else "FAILED TWICE"
        self.publish(item, reports)

    def publish(self, item, reports):
        hooks = self.session.config.hook
        hooks.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        for report in reports:
            hooks.pytest_runtest_logreport(report=report)
        hooks.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
        # pytest shows failures only at the end, which may be an hour away.
        for report in reports:
            if report.failed:
                show_failure(self.terminal, item.nodeid, report)

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # the last words of a run
    def pytest_terminal_summary(self):
        self.session.config.option.tbstyle = "no"  # `publish` has shown the failures
        for item in self.second_outcomes:
            for report in self.first_failures[item]:
                if report.failed:
                    show_failure(self.terminal, f"first try of {item.nodeid}", report)
        yield

        lines = [f"{outcome} {item.nodeid}" for item, outcome in self.second_outcomes.items()]
        for line in lines:
            self.terminal.write_line(line, yellow=True)
        if lines:  # scripts/test then keeps the files of the first tries
            folder = self.session.config._tmp_path_factory.getbasetemp()
            (folder / "reruns.txt").write_text("\n".join([*lines, ""]))


def crash_reports(item, exit_code):
    text = f"the worker exited with code {exit_code} during this test"
    return [
        pytest.TestReport(item.nodeid, item.location, {}, "failed", text, "call"),
        pytest.TestReport(item.nodeid, item.location, {}, "passed", None, "teardown"),
    ]


def pytest_addoption(parser):
    parser.addoption("--jobs", type=int, default=0, help="run each file in its own process, this many at a time")


def pytest_configure(config):
    if config.getoption("--jobs") < 0:
        raise pytest.UsageError("--jobs must not be negative; 0 runs all tests in this process")
    if config.getoption("--pdb") or config.getoption("--trace"):
        config.option.jobs = 0  # a worker has no terminal


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Imports leave almost no garbage. Once frozen, their objects are neither scanned nor copied by the workers."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_runtestloop(session):
    config = session.config
    collection_failed = session.testsfailed and not config.getoption("--continue-on-collection-errors")
    if not config.getoption("--jobs") or config.getoption("--collect-only") or collection_failed:
        return None
    runner = Runner(session, config.getoption("--jobs"))
    config.pluginmanager.register(runner)
    runner.run()
    return True
