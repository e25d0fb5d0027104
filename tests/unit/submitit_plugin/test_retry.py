"""Which task calls `checkpoint()` after a failure, and which call the next attempt runs."""

import os
import signal
import sys
import threading
from types import SimpleNamespace

import pytest
from submitit.core.utils import DelayedSubmission, JobPaths
from submitit.helpers import Checkpointable

from slurm_ft.submit.submitit_files import retry_folder
from slurm_ft.submitit_plugin import retry
from slurm_ft.submitit_plugin.environment import AttemptPaths


class Function:
    def __init__(self, outcome="resumed"):
        self.outcome = outcome
        self.threads = []

    def __call__(self):
        if self.outcome == "nan":
            raise FloatingPointError

    def checkpoint(self):
        self.threads.append(threading.current_thread())
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return self.outcome and DelayedSubmission(str, self.outcome)


class Job:
    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.monkeypatch = monkeypatch
        self.submitted = JobPaths(folder, job_id="7").submitted_pickle
        DelayedSubmission(str, "submitted").dump(self.submitted)
        monkeypatch.setenv("SLURM_FT_RUN", str(folder / "run"))
        monkeypatch.setattr(retry.restoring, "_record", retry.restoring.Record())  # without earlier trainings
        monkeypatch.setattr(retry, "TURN", 0.0)
        monkeypatch.setattr(retry, "INTERRUPT_TIMEOUT", 0.0)
        self.warnings = {}
        monkeypatch.setattr(retry, "warn", self.warnings.setdefault)

    def task(self, function, attempt=1, rank=0, tasks=4):
        for name, value in {"SLURM_FT_ATTEMPT": attempt, "RANK": rank, "WORLD_SIZE": tasks}.items():
            self.monkeypatch.setenv(name, str(value))
        submission = DelayedSubmission(function)
        submission.set_timeout(60, 2)
        task = retry.Retry(submission, retry_folder(self.folder / "run", 0, self.submitted))
        task.is_outdated = task._files.record_start()
        task._watch_function()
        return task

    def next_call(self):
        return DelayedSubmission.load(AttemptPaths(self.folder, job_id="7").submitted_pickle)


@pytest.fixture
def job(tmp_path, monkeypatch):
    previous = signal.signal(retry.INTERRUPT, lambda *_: None)
    yield Job(tmp_path, monkeypatch)
    signal.signal(retry.INTERRUPT, previous)


def test_one_task_of_each_attempt_decides_the_next_call(job):
    for attempt in (9, 10):
        for rank in (2, 1):
            job.task(Function(f"{attempt}/{rank}"), attempt, rank)._before_stop()
        call = job.next_call()
        assert (call.result(), call._timeout_min, call._timeout_countdown) == (f"{attempt}/2", 60, 2)
    assert len(list(job.folder.glob("run/retries/*/*.pkl"))) == 1


def test_task_0_comes_first(job, monkeypatch):
    monkeypatch.setattr(retry, "TURN", 1.0)
    assert [job.task(Function(), rank=rank)._delay() for rank in (0, 3)] == [1, 2]


@pytest.mark.parametrize("moment", ["before the stop", "in its turn", "after its claim"])
def test_a_task_that_raises_does_not_call_the_method(job, monkeypatch, moment):
    function = Function("nan")
    task = job.task(function)

    def fail(*_):
        with pytest.raises(FloatingPointError):
            task._submission.result()

    if moment == "before the stop":
        fail()
    elif moment == "in its turn":
        monkeypatch.setattr(retry, "TURN", 60.0)
        monkeypatch.setattr(retry, "time", SimpleNamespace(monotonic=lambda: 0.0, sleep=fail))
    else:
        signal.signal(retry.INTERRUPT, fail)
    task._before_stop()
    assert not function.threads
    assert task._files.is_claimed() == (moment == "after its claim")


LOST_PEER = "[gloo/transport/tcp/pair.cc:547] Connection closed by peer [127.0.0.1]:4711"


class Raises(Function):
    def __init__(self, errors):
        super().__init__()
        self.errors = errors

    def __call__(self):
        try:
            raise self.errors[0]
        finally:
            raise self.errors[-1]


@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        ([RuntimeError(LOST_PEER)], "resumed"),
        ([RuntimeError(LOST_PEER), SystemExit(1)], "resumed"),
        ([FloatingPointError(), RuntimeError(LOST_PEER)], "submitted"),
        ([ConnectionResetError("Connection reset by peer")], "submitted"),
    ],
)
def test_a_task_that_has_only_lost_its_peer_is_a_survivor(job, monkeypatch, errors, expected):
    task = job.task(Raises(errors))
    monkeypatch.setattr(retry.trigger, "prepare_for_stop", task._before_stop)
    with pytest.raises(type(errors[-1])):
        task._submission.result()
    assert job.next_call().result() == expected
    assert not job.warnings


def test_tasks_without_a_process_group_are_told_whose_call_they_run(job, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch.distributed", None)
    job.task(Function(), rank=2)._before_stop()
    assert "has returned in task 2" in job.warnings["submitit_shared_call"]


class Stateful(Checkpointable):
    def __call__(self):
        return "object"


@pytest.mark.parametrize(
    ("tasks", "has_group", "expected"), [(1, False, "object"), (2, True, "object"), (2, False, "submitted")]
)
def test_independent_tasks_do_not_get_the_object_of_one(job, monkeypatch, tasks, has_group, expected):
    monkeypatch.setitem(sys.modules, "torch.distributed", SimpleNamespace(is_initialized=lambda: has_group))
    job.task(Stateful(), tasks=tasks)._before_stop()
    assert job.next_call().result() == expected


@pytest.mark.parametrize("outcome", ["resumed", None, OSError("disk full")])
def test_a_retry_is_outdated_without_a_result_of_the_method(job, monkeypatch, outcome):
    first = job.task(Function(outcome))
    first._before_stop()
    assert not first.is_outdated
    assert job.next_call().result() == ("resumed" if outcome == "resumed" else "submitted")
    assert job.task(Function(), attempt=2).is_outdated == (outcome != "resumed")
    assert job.task(Function(), attempt=3).is_outdated
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")  # submitit would run this one too
    assert not job.task(Function(), attempt=4).is_outdated


def test_submitits_own_checkpoint_replaces_the_retries(job):
    job.task(Function())._before_stop()
    function = Function()
    task = job.task(function, attempt=2)
    task.yielding_to(lambda: DelayedSubmission(str, "requeued").dump(job.submitted))()
    os.utime(job.submitted, (1, 1))  # the clock may not have ticked
    task._before_stop()
    assert job.next_call().result() == "requeued"
    assert not function.threads


def test_no_task_calls_the_method_once_one_has_finished(job):
    task = job.task(Function())
    task._submission.result()
    task._before_stop()
    job.task(Function(), rank=1)._before_stop()
    assert job.next_call().result() == "submitted"


@pytest.mark.parametrize("is_blocked", [False, True])
def test_the_main_thread_calls_the_method_if_it_can_and_does_not_continue(job, monkeypatch, is_blocked):
    monkeypatch.setattr(retry, "INTERRUPT_TIMEOUT", 0 if is_blocked else 60)
    function = Function()
    task = job.task(function)
    thread = threading.Thread(target=task._before_stop)
    previous = signal.signal(retry.INTERRUPT, task._on_interrupt)
    signal.pthread_sigmask(signal.SIG_BLOCK, [retry.INTERRUPT])
    try:
        thread.start()
        if is_blocked:
            thread.join()
        signal.sigwait([retry.INTERRUPT])
        signal.raise_signal(retry.INTERRUPT)
        with pytest.raises(SystemExit):
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [retry.INTERRUPT])
        thread.join()
    finally:
        signal.signal(retry.INTERRUPT, previous)
    assert function.threads == [thread if is_blocked else threading.main_thread()]
    assert job.next_call().result() == "resumed"
