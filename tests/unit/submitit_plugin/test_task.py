"""The results and marker files of a submitit task, started as an agent would start it."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import cloudpickle
import pytest
import submitit
from submitit.core.utils import DelayedSubmission, JobPaths, cloudpickle_dump, pickle_load

from slurm_ft.agent.environ import RankContext, rank_environment
from slurm_ft.submit.submitit_files import attempt_result, requeue_marker, torchft_marker
from slurm_ft.submit.submitit_results import write_missing_results
from slurm_ft.submitit_plugin.environment import SINGLE_REPLICA
from slurm_ft.submitit_plugin.job import SlurmFTJob
from slurm_ft.submitit_plugin.parameters import build_spec
from tests.support.waiting import wait_until

cloudpickle.register_pickle_by_value(sys.modules[__name__])  # the task cannot import this module


class Task:
    """Task 3 of 4 in job 12, which runs on two hosts."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.run = folder / "run"
        self.paths = JobPaths(folder, job_id="12", task_id=3)
        self.run.mkdir()
        self.processes: list[subprocess.Popen[str]] = []

    def start(self, function: Callable[..., Any], *flags: str, attempt: int = 1) -> subprocess.Popen[str]:
        submission = DelayedSubmission(function)
        submission.set_timeout(600, 3)
        submission.dump(self.paths.submitted_pickle)
        context = RankContext(
            str(self.run), 0, 1, 1, attempt, 3, 1, 4, 2, "10.0.0.1", 20000, "", "", "", nodes=("n1", "n2")
        )
        batch = {"SLURM_JOB_ID": "12", "SUBMITIT_EXECUTOR": "slurm_ft", "OMP_NUM_THREADS": ""}
        argv = [sys.executable, "-m", "slurm_ft.submitit_plugin.task", str(self.folder), *flags]
        self.processes.append(
            subprocess.Popen(argv, env=rank_environment({**os.environ, **batch}, context, {}), text=True)
        )
        return self.processes[-1]


@pytest.fixture
def task(tmp_path: Path) -> Iterator[Task]:
    task = Task(tmp_path)
    yield task
    for process in task.processes:
        process.kill()
        process.wait()


def describe_environment() -> Any:
    info = submitit.helpers.TorchDistributedEnvironment().export()
    threads = os.environ.get("OMP_NUM_THREADS", "as many as there are CPUs")
    os.environ.clear()
    return info.rank, info.world_size, info.local_rank, info.master_addr, threads, sys.argv[1:]


def test_a_function_finds_its_job_and_may_change_its_environment(task: Task) -> None:
    provisional = attempt_result(task.paths.result_pickle)
    provisional.with_name(f"{provisional.name}.save_tmp").touch()  # by an attempt that died while it wrote
    assert task.start(describe_environment).wait(60) == 0
    info = (3, 4, 1, "10.0.0.1", "as many as there are CPUs", [str(task.folder)])
    assert pickle_load(task.paths.result_pickle) == ("success", info)
    assert not provisional.exists()


def test_unpicklable_result_is_final_but_an_exception_is_not(task: Task) -> None:
    def fails() -> None:
        raise LookupError("no such corpus")

    assert task.start(fails).wait(60) == 1
    assert not task.paths.result_pickle.exists()
    assert "no such corpus" in pickle_load(attempt_result(task.paths.result_pickle))[1]
    assert task.start(lambda: (number for number in ())).wait(60) == 0
    with pytest.raises(submitit.core.utils.UncompletedJobError, match="cannot pickle") as raised:
        SlurmFTJob(task.folder, "12", [3]).result()
    assert type(raised.value) is submitit.core.utils.UncompletedJobError


def waits() -> None:
    print("here", flush=True)
    while True:
        time.sleep(0.05)  # signal.pause() would not return for a signal that came right before it


def test_restarted_task_measures_time_from_the_job_start(task: Task) -> None:
    session = task.run / "session.json"
    session.touch()

    def logged(file: Path, text: str, times: int) -> Callable[[], bool]:
        return lambda: file.exists() and file.read_text().count(text) == times

    for times, hours in enumerate((0, 11), 1):
        os.utime(session, (time.time() - 3600 * hours,) * 2)
        process = task.start(waits)
        wait_until(logged(task.paths.stdout, "here", times), 30)
        process.send_signal(signal.SIGUSR2)
        wait_until(logged(task.paths.stderr, "this job is", times), 30)
    first, second = re.findall("this job is (.*)", task.paths.stderr.read_text())
    assert first == "preempted." and second == "timed-out."


def test_torchft_function_writes_a_marker_and_no_result(task: Task, tmp_path: Path) -> None:
    (tmp_path / "torchft").mkdir()
    (tmp_path / "torchft" / "__init__.py").touch()
    (tmp_path / "torchft" / "manager.py").write_text("class Manager:\n    pass\n")

    def joins(folder: str = str(tmp_path)) -> str:
        sys.path.insert(0, folder)
        from torchft.manager import Manager

        return type(Manager()).__name__

    assert task.start(joins, SINGLE_REPLICA).wait(60) == 0
    assert torchft_marker(task.run).exists() and not task.paths.result_pickle.exists()
    assert task.start(joins, SINGLE_REPLICA).wait(60) == 0 and not task.paths.result_pickle.exists()
    assert task.start(joins).wait(60) == 0
    assert pickle_load(task.paths.result_pickle) == ("success", "Manager")


def test_every_task_gets_an_outcome(task: Task) -> None:
    last = attempt_result(JobPaths(task.folder, job_id="12", task_id=0).result_pickle)
    cloudpickle_dump(("error", "ValueError: a bad moment"), last)
    requeue_marker(last).touch()
    write_missing_results(
        task.folder, "12", build_spec({"nodes": 2}, "python3", task.folder), "rank 1 was killed by SIGKILL"
    )
    job = SlurmFTJob(task.folder, "12", [0, 1])
    first, second = (job.task(number).exception() for number in range(2))
    assert type(first) is submitit.core.utils.FailedJobError and "a bad moment" in str(first)
    assert type(second) is submitit.core.utils.UncompletedJobError and "SIGKILL" in str(second)
