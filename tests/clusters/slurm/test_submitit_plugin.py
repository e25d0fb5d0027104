"""Existing submitit scripts with `cluster="slurm_ft"`: failed tasks restart within their job."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import submitit

from slurm_ft.core.events import Kind
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.submitit_trainings import KINDS, STEPS, STEPS_BEFORE_WARNING, Training
from tests.support.event_logs import logged
from tests.support.waiting import STARTUP, wait_until


def train(folder: str, fail_first: bool) -> tuple[int, int, str]:
    """A user's function: task 1 fails on its first attempt; task 0 waits to be killed once."""
    job_env = submitit.JobEnvironment()
    attempt = os.environ["SLURM_FT_ATTEMPT"]
    print(f"task {job_env.global_rank} of {job_env.num_tasks}, attempt {attempt}", flush=True)
    if fail_first and job_env.global_rank == 1 and attempt == "1":
        raise ValueError("a bad moment")
    Path(folder, f"pid-{job_env.global_rank}-{attempt}").write_text(str(os.getpid()))
    if job_env.global_rank == 0 and attempt == "1":
        signal.pause()
    return job_env.global_rank, job_env.num_tasks, attempt


def always_fails() -> None:
    raise LookupError("no such corpus")


@pytest.fixture
def executor(devcluster: DevCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    for name, value in devcluster.settings.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]))
    yield submitit.AutoExecutor(tmp_path / "submitit", cluster="slurm_ft")


def test_failed_tasks_restart_and_return_the_last_result(executor: Any, tmp_path: Path) -> None:
    executor.update_parameters(nodes=2, timeout_min=5, slurm_partition="dev", slurm_ft_min_replicas=2)
    job = executor.submit(train, str(tmp_path), True)
    pid = tmp_path / "pid-0-1"
    wait_until(lambda: pid.exists() and pid.read_text(), STARTUP, "task 0 runs")
    wait_until(lambda: len(_events(job, Kind.RANKS_STARTED)) >= 3, STARTUP, "task 1 restarts")
    assert not job.done()
    os.kill(int(pid.read_text()), signal.SIGKILL)
    assert job.results() == [(0, 2, "2"), (1, 2, "2")]
    assert "task 1 of 2, attempt 2" in job.task(1).stdout()
    wait_until(lambda: job.run.exit_code is not None, STARTUP, "the run has ended")
    assert job.run.exit_code == 0 and len(job.run.report().incidents) == 2
    assert {event.data["job_id"] for event in _events(job, Kind.RUN_STARTED)} == {job.job_id}
    assert job.state.startswith("DONE")


def test_a_function_that_always_fails_raises_with_its_traceback_and_is_not_waited_for(executor: Any) -> None:
    executor.update_parameters(nodes=1, timeout_min=5, slurm_ft_restarts_in_place=1, slurm_ft_restarts_by_step=0)
    job = executor.submit(always_fails)
    error = job.exception()
    assert "LookupError: no such corpus" in str(error)
    wait_until(lambda: job.run.exit_code is not None, STARTUP)
    assert job.run.exit_code == 93


def test_a_misspelt_parameter_and_an_impossible_one_are_refused(executor: Any) -> None:
    with pytest.raises(NameError, match="spare"):
        executor.update_parameters(slurm_ft_spare=1)
    with pytest.raises(Exception, match="min-replicas"):
        executor.update_parameters(nodes=2, slurm_ft_min_replicas=3)


def _events(job: Any, kind: Kind) -> list[Any]:
    return logged(job.run.paths.events, kind)


def _wait_for_a_signal() -> None:
    while True:
        time.sleep(0.05)  # signal.pause() could miss a signal that arrives just before it


class Counts:
    """A checkpointable function that resumes counting where the time limit warning interrupted it."""

    def __init__(self, folder: str, start: int = 0) -> None:
        self.folder = folder
        self.at = start

    def __call__(self) -> int:
        initial = self.at
        while self.at < initial + 5:
            self.at += 1
        if initial == 0:
            Path(self.folder, "counts").touch()
            _wait_for_a_signal()  # the signal handler exits the process
        return self.at

    def checkpoint(self) -> submitit.helpers.DelayedSubmission:
        return submitit.helpers.DelayedSubmission(Counts(self.folder, self.at))


@pytest.mark.compares
def test_checkpointed_function_resumes_after_preemption(executor: Any, devcluster: DevCluster, tmp_path: Path) -> None:
    executor.update_parameters(nodes=1, timeout_min=60)
    job = executor.submit(Counts(str(tmp_path)))
    wait_until(lambda: (tmp_path / "counts").exists(), STARTUP, "the first session runs")
    subprocess.run(["scancel", "--batch", "--signal=USR2", job.job_id], env=devcluster.environ, check=True, timeout=30)
    assert job.result() == 10
    assert len(_events(job, Kind.RUN_STARTED)) == 2


def start_training(executor, folder, kind, ranks, **parameters):
    """Returns the job once it trains."""
    if kind == "replicas":
        parameters |= {"nodes": 2, "slurm_ft_nodes_per_replica": 1}
    executor.update_parameters(timeout_min=9, tasks_per_node=ranks, **parameters)
    job = executor.submit(Training(kind, folder))
    passes = folder / "passes-0"
    wait_until(lambda: passes.exists() and passes.stat().st_size > STEPS_BEFORE_WARNING, 2 * STARTUP, "it trains")
    return job


@pytest.mark.compares
@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", KINDS)
def test_time_limit_continues_the_training(executor, tmp_path, kind, ranks):
    job = start_training(executor, tmp_path, kind, ranks)
    job._interrupt()
    assert job.results()[0] == (STEPS, 1)
    assert (tmp_path / "passes-1").stat().st_size <= STEPS - STEPS_BEFORE_WARNING
    assert len(_events(job, Kind.RUN_STARTED)) == 2


@pytest.mark.long
def test_training_that_has_used_up_its_timeouts_saves_and_fails(executor, tmp_path):
    executor._executor.max_num_timeout = 0
    job = start_training(executor, tmp_path, "on_save", 1)
    job._interrupt()
    assert "Job not requeued because: timed-out too many times" in str(job.exception())
    assert list(tmp_path.glob("step-*.pt"))


@pytest.mark.parametrize("checkpointed", [False, True])
def test_timed_out_function_is_not_requeued_without_checkpoint_or_budget(
    executor: Any, tmp_path: Path, checkpointed: bool
) -> None:
    executor.update_parameters(timeout_min=5)  # submitit treats any warning in so short a job as a timeout
    executor._executor.max_num_timeout = 0 if checkpointed else 3
    job = executor.submit(Counts(str(tmp_path))) if checkpointed else executor.submit(waits_for_requeue, str(tmp_path))
    wait_until(lambda: list(tmp_path.glob("[cb]*")), STARTUP, "it runs")
    job._interrupt()
    text = "timed-out too many times" if checkpointed else "timed-out and not checkpointable"
    assert f"Job not requeued because: {text}" in str(job.exception())
    assert len(_events(job, Kind.RUN_STARTED)) == 1


def trains_together(folder: str, by_hand: bool) -> tuple[int, float, list[str], str]:
    """An ordinary multi-node program. The last rank dies once, after the rendezvous."""
    import torch
    import torch.distributed as dist

    if by_hand:
        job_env = submitit.JobEnvironment()
        assert len(job_env.hostnames) == job_env.num_tasks  # these names resolve only on a real cluster
        os.environ.update(RANK=str(job_env.global_rank), WORLD_SIZE=str(job_env.num_tasks), MASTER_ADDR="127.0.0.1")
    else:
        submitit.helpers.TorchDistributedEnvironment().export()
    dist.init_process_group("gloo")
    total = torch.tensor([float(dist.get_rank())])
    dist.all_reduce(total)
    first = Path(folder, f"died-{by_hand}")
    if dist.get_rank() == dist.get_world_size() - 1 and not first.exists():
        first.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    dist.barrier()
    dist.destroy_process_group()
    slurm_variables = [os.environ[f"SLURM_{name}"] for name in ("PROCID", "NTASKS", "NNODES", "JOB_NAME")]
    return dist.is_initialized(), total.item(), slurm_variables, os.environ["SLURM_FT_ATTEMPT"]


@pytest.mark.parametrize("by_hand", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.compares
def test_two_node_program_restarts_as_one_replica(executor: Any, tmp_path: Path, by_hand: bool) -> None:
    executor.update_parameters(nodes=2, timeout_min=5, name="pair")
    job = executor.submit(trains_together, str(tmp_path), by_hand)
    assert job.results() == [(False, 1.0, [str(rank), "2", "2", "pair"], "2") for rank in range(2)]


def creates_manager() -> tuple[str, str, str]:
    from torchft.manager import Manager

    if os.environ["NUM_REPLICA_GROUPS"] == "1":
        Manager()
    return tuple(os.environ[name] for name in ("REPLICA_GROUP_ID", "WORLD_SIZE", "SLURM_FT_ATTEMPT"))  # type: ignore


@pytest.mark.long
def test_a_function_that_joins_a_lighthouse_has_a_replica_on_each_node(executor: Any) -> None:
    executor.update_parameters(nodes=2, timeout_min=5)
    job = executor.submit(creates_manager)
    assert job.results() == [("0", "1", "1"), ("1", "1", "1")]
    assert job.run.spec.replicas == 2


def prints_and_fails_once(number: int) -> int:
    """Prints to stdout and stderr, overwrites rank variables, and fails in its first attempt."""
    attempt = os.environ["SLURM_FT_ATTEMPT"]
    print(f"task {number} attempt {attempt}")
    print(f"warning {attempt}", file=sys.stderr)
    os.environ.update(RANK="7", WORLD_SIZE="9", SLURM_PROCID="3")
    if attempt == "1":
        raise ValueError("a bad moment")
    return number


@pytest.mark.long
def test_array_tasks_restart_and_keep_separate_logs(executor: Any) -> None:
    executor.update_parameters(timeout_min=5, slurm_array_parallelism=2)
    jobs = executor.map_array(prints_and_fails_once, range(3))
    array = jobs[0].job_id.partition("_")[0]
    assert [job.job_id for job in jobs] == [f"{array}_{number}" for number in range(3)]
    assert [job.result() for job in jobs] == [0, 1, 2]
    for number, job in enumerate(jobs):
        out = job.stdout()
        err = job.stderr()
        assert f"task {number} attempt 1" in out and f"task {number} attempt 2" in out and "warning" not in out
        assert "warning 1" in err and "warning 2" in err and "a bad moment" in err
        wait_until(lambda job=job: job.state == "COMPLETED", STARTUP, "the job is COMPLETED")
        assert "warning 2" in job.run.logs() and "attempt 2" in job.run.logs()


def waits_for_requeue(folder: str) -> str:
    count = os.environ.get("SLURM_RESTART_COUNT", "0")
    if count == "0":
        Path(folder, "began").touch()
        _wait_for_a_signal()
    return count


def test_result_waits_across_a_requeue(executor: Any, devcluster: DevCluster, tmp_path: Path) -> None:
    job = executor.submit(waits_for_requeue, str(tmp_path))
    wait_until((tmp_path / "began").exists, STARTUP, "it runs")
    subprocess.run(["scontrol", "requeue", job.job_id], env=devcluster.environ, check=True, timeout=30)
    assert job.result() == "1"


@pytest.mark.parametrize("which", [0, pytest.param(1, marks=pytest.mark.long)])
@pytest.mark.usefixtures("impatient_cluster")
def test_job_is_requeued_without_its_dead_node(
    executor: Any, devcluster: DevCluster, tmp_path: Path, which: int
) -> None:
    """Node 0 runs the batch script."""
    executor.update_parameters(nodes=2, timeout_min=30)
    job = executor.submit(waits_for_requeue, str(tmp_path))
    wait_until((tmp_path / "began").exists, STARTUP, "it runs")
    dead = _events(job, Kind.RUN_STARTED)[0].data["replicas"][0][which]
    devcluster.kill_host(dead)
    try:
        assert job.results() == ["1", "1"]
        assert dead not in _events(job, Kind.RUN_STARTED)[1].data["replicas"][0]
    finally:
        devcluster.revive_host(dead)


def test_a_cancelled_job_raises_what_submitit_raises(executor: Any, tmp_path: Path) -> None:
    job = executor.submit(waits_for_requeue, str(tmp_path))
    wait_until((tmp_path / "began").exists, STARTUP, "it runs")
    assert job.state == "RUNNING"
    job.cancel()
    job._results_timeout_s = 0
    with pytest.raises(submitit.core.utils.UncompletedJobError, match="CANCELLED"):
        job.result()


def returns_unpicklable(folder: str) -> Any:
    with Path(folder, "calls").open("a") as calls:
        calls.write("call\n")
    return (number for number in ())


def dies() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def test_missing_result_raises_submitits_exception(executor: Any, tmp_path: Path) -> None:
    executor.update_parameters(timeout_min=5, slurm_ft_restarts_in_place=1, slurm_ft_restarts_by_step=0)
    jobs = executor.submit(returns_unpicklable, str(tmp_path)), executor.submit(dies)
    for job, text in zip(jobs, ("cannot pickle", "SIGKILL"), strict=True):
        with pytest.raises(submitit.core.utils.UncompletedJobError, match=text) as raised:
            job.result()
        assert type(raised.value) is submitit.core.utils.UncompletedJobError
    assert (tmp_path / "calls").read_text() == "call\n"
    assert jobs[1].state == "FAILED"
    executor.update_parameters(slurm_partition="nowhere")
    with pytest.raises(submitit.core.utils.FailedJobError, match="partition"):
        executor.submit(dies)


class LosesItsPeer:
    """Task 1 is killed, so that task 0 raises in its collective. `checkpoint` saves over the function's checkpoint."""

    def __init__(self, folder, resumes=False):
        self.folder = folder
        self.resumes = resumes

    def __call__(self):
        import torch
        import torch.distributed as dist

        if self.resumes:
            (kept,) = self.folder.glob("submitit/**/replaced/**/last.pt")
            return torch.load(self.folder / "last.pt"), torch.load(kept)
        dist.init_process_group("gloo")
        try:
            if dist.get_rank() == 0:
                torch.save("by the function", self.folder / "last.pt")
            dist.barrier()
            if dist.get_rank() == 1:
                dies()
            dist.barrier()
        finally:
            dist.destroy_process_group()

    def checkpoint(self):
        import torch

        torch.save("by the method", self.folder / "last.pt")
        return submitit.helpers.DelayedSubmission(LosesItsPeer(self.folder, resumes=True))


@pytest.mark.compares
def test_a_task_whose_collective_fails_calls_checkpoint_and_destroys_nothing(executor, tmp_path):
    executor.update_parameters(nodes=2, timeout_min=5)
    job = executor.submit(LosesItsPeer(tmp_path))
    assert job.results() == [("by the method", "by the function")] * 2


class SavesAndFails:
    """Counts to six in a file, and fails at three. It resumes only if `checkpoint` has told it to."""

    def __init__(self, folder: str, fault: str, resumes: bool = False) -> None:
        self.file = Path(folder, "count")
        self.fault = fault
        self.resumes = resumes

    def __call__(self) -> int:
        start = int(self.file.read_text()) if self.resumes else 0
        for count in range(start + 1, 7):
            if submitit.JobEnvironment().global_rank == 0:
                self.file.with_name("new").write_text(str(count))
                self.file.with_name("new").replace(self.file)
            if count == 3:
                self.fail()
        return start

    def fail(self) -> None:
        if self.fault == "kill":
            dies()
        is_first = submitit.JobEnvironment().global_rank == 0
        saved = self.file.with_name(f"saved-{os.environ['SLURM_FT_ATTEMPT']}")
        if is_first:
            saved.touch()
        is_survivor = self.fault == "wait" or (self.fault == "stuck checkpoint" and is_first)
        if not is_survivor:
            wait_until(saved.exists, STARTUP, "task 0 has saved")
            raise ValueError("a bad moment")
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # like a collective, it runs no handler
        _wait_for_a_signal()

    def checkpoint(self) -> submitit.helpers.DelayedSubmission:
        if self.fault == "stuck checkpoint":
            _wait_for_a_signal()
        return submitit.helpers.DelayedSubmission(SavesAndFails(str(self.file.parent), self.fault, resumes=True))


@pytest.mark.long
@pytest.mark.parametrize("fault", ["kill", "exception", "stuck checkpoint"])
@pytest.mark.compares
def test_a_retry_that_would_start_over_fails_with_the_checkpoint_in_place(
    executor: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    (tmp_path / "site.toml").write_text('[timeouts]\njit = "3s"\n')
    monkeypatch.setenv("SLURM_FT_SITE", str(tmp_path / "site.toml"))
    executor.update_parameters(tasks_per_node=2 if fault == "stuck checkpoint" else 1)
    job = executor.submit(SavesAndFails(str(tmp_path), fault))
    assert "submit the function again" in " ".join(str(job.exception()).split())
    assert (tmp_path / "count").read_text() == "3"


@pytest.mark.long
@pytest.mark.usefixtures("impatient_cluster")
@pytest.mark.compares
def test_a_blocked_task_calls_checkpoint_for_the_job_that_follows_a_lost_node(
    executor: Any, devcluster: DevCluster, tmp_path: Path
) -> None:
    executor.update_parameters(nodes=2, timeout_min=30)
    job = executor.submit(SavesAndFails(str(tmp_path), "wait"))
    count = tmp_path / "count"
    wait_until(lambda: count.exists() and count.read_text() == "3", STARTUP, "task 0 waits")
    dead = _events(job, Kind.RUN_STARTED)[0].data["replicas"][0][1]
    devcluster.kill_host(dead)
    try:
        assert job.task(0).result() == 3
    finally:
        devcluster.revive_host(dead)
        job.cancel()
