"""An existing submitit script on `cluster="slurm_ft"`: its tasks are repaired inside their job."""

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
from slurm_ft.event_log import read
from slurm_ft.testing.devcluster import DevCluster
from tests.waiting import wait_until


def train(folder: str, fail_first: bool) -> tuple[int, int, str]:
    """A user's function: task 1 fails on its first attempt; task 0 waits to be killed once."""
    here = submitit.JobEnvironment()
    attempt = os.environ["SLURM_FT_ATTEMPT"]
    print(f"task {here.global_rank} of {here.num_tasks}, attempt {attempt}", flush=True)
    if fail_first and here.global_rank == 1 and attempt == "1":
        raise ValueError("a bad moment")
    Path(folder, f"pid-{here.global_rank}-{attempt}").write_text(str(os.getpid()))
    if here.global_rank == 0 and attempt == "1":
        signal.pause()
    return here.global_rank, here.num_tasks, attempt


def always_fails() -> None:
    raise LookupError("no such corpus")


@pytest.fixture
def executor(devcluster: DevCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    for name, value in devcluster.settings.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    yield submitit.AutoExecutor(tmp_path / "submitit", cluster="slurm_ft")


def test_a_tasks_exception_or_death_is_repaired_in_the_job_and_the_result_is_the_last_ones(
    executor: Any, tmp_path: Path
) -> None:
    executor.update_parameters(nodes=2, timeout_min=5, slurm_partition="dev", slurm_ft_min_replicas=2)
    job = executor.submit(train, str(tmp_path), True)
    pid = tmp_path / "pid-0-1"
    wait_until(lambda: pid.exists() and pid.read_text(), 30, "task 0 runs")
    wait_until(lambda: len(_of(job, Kind.RANKS_STARTED)) >= 3, 30, "task 1 is started again")
    assert not job.done()
    os.kill(int(pid.read_text()), signal.SIGKILL)
    assert job.results() == [(0, 2, "2"), (1, 2, "2")]
    assert "task 1 of 2, attempt 2" in job.task(1).stdout()
    wait_until(lambda: job.run.exit_code is not None, 30, "the run has ended")
    assert job.run.exit_code == 0 and len(job.run.report().incidents) == 2
    assert {event.data["job_id"] for event in _of(job, Kind.RUN_STARTED)} == {job.job_id}
    assert job.state.startswith("DONE")


def test_a_function_that_always_fails_raises_with_its_traceback_and_is_not_waited_for(executor: Any) -> None:
    executor.update_parameters(nodes=1, timeout_min=5, slurm_ft_restarts_in_place=1, slurm_ft_restarts_by_step=0)
    job = executor.submit(always_fails)
    error = job.exception()
    assert "LookupError: no such corpus" in str(error)
    wait_until(lambda: job.run.exit_code is not None, 30)
    assert job.run.exit_code == 93


def test_a_misspelt_parameter_and_an_impossible_one_are_refused(executor: Any) -> None:
    with pytest.raises(NameError, match="spare"):
        executor.update_parameters(slurm_ft_spare=1)
    with pytest.raises(Exception, match="min-replicas"):
        executor.update_parameters(nodes=2, slurm_ft_min_replicas=3)


def _of(job: Any, kind: Kind) -> list[Any]:
    return [event for event in read(job.run.paths.events) if event.kind is kind]


def _wait_for_a_signal() -> None:
    while True:
        time.sleep(0.05)  # one that comes right before signal.pause() would be heard only after it


class Counts:
    """A checkpointable function: a session counts on from where the last one was warned."""

    def __init__(self, folder: str, start: int = 0) -> None:
        self.folder, self.at = folder, start

    def __call__(self) -> int:
        began = self.at
        while self.at < began + 5:
            self.at += 1
        if began == 0:
            Path(self.folder, "counts").touch()
            _wait_for_a_signal()  # the warning's handler leaves from here
        return self.at

    def checkpoint(self) -> submitit.helpers.DelayedSubmission:
        return submitit.helpers.DelayedSubmission(Counts(self.folder, self.at))


def test_a_checkpointed_function_goes_on_after_a_preemption_in_the_same_job(
    executor: Any, devcluster: DevCluster, tmp_path: Path
) -> None:
    executor.update_parameters(nodes=1, timeout_min=60)
    job = executor.submit(Counts(str(tmp_path)))
    wait_until(lambda: (tmp_path / "counts").exists(), 30, "the first session runs")
    subprocess.run(["scancel", "--batch", "--signal=USR2", job.job_id], env=devcluster.environ, check=True, timeout=30)
    assert job.result() == 10
    assert len(_of(job, Kind.RUN_STARTED)) == 2


@pytest.mark.parametrize("checkpointed", [False, True])
def test_a_function_that_has_had_its_time_too_often_is_not_put_back(
    executor: Any, tmp_path: Path, checkpointed: bool
) -> None:
    executor.update_parameters(timeout_min=5)  # submitit: a run of minutes has timed out from the start
    executor._executor.max_num_timeout = 0 if checkpointed else 3
    job = executor.submit(Counts(str(tmp_path))) if checkpointed else executor.submit(returns, str(tmp_path))
    wait_until(lambda: list(tmp_path.glob("[cb]*")), 30, "it runs")
    job._interrupt()
    words = "timed-out too many times" if checkpointed else "timed-out and not checkpointable"
    assert f"Job not requeued because: {words}" in str(job.exception())
    assert len(_of(job, Kind.RUN_STARTED)) == 1


def trains_together(folder: str, by_hand: bool) -> tuple[int, float, list[str], str]:
    """What ordinary programs do on several nodes. The last rank dies once, when all have met."""
    import torch
    import torch.distributed as dist

    if by_hand:
        here = submitit.JobEnvironment()
        assert len(here.hostnames) == here.num_tasks  # their names are known on a cluster of machines
        os.environ.update(RANK=str(here.global_rank), WORLD_SIZE=str(here.num_tasks), MASTER_ADDR="127.0.0.1")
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
    slurms = [os.environ[f"SLURM_{name}"] for name in ("PROCID", "NTASKS", "NNODES", "JOB_NAME")]
    return dist.is_initialized(), total.item(), slurms, os.environ["SLURM_FT_ATTEMPT"]


@pytest.mark.parametrize("by_hand", [False, True])
def test_an_ordinary_training_over_two_nodes_starts_again_as_a_whole(
    executor: Any, tmp_path: Path, by_hand: bool
) -> None:
    executor.update_parameters(nodes=2, timeout_min=5, name="pair")
    job = executor.submit(trains_together, str(tmp_path), by_hand)
    assert job.results() == [(False, 1.0, [str(rank), "2", "2", "pair"], "2") for rank in range(2)]


def joins() -> tuple[str, str, str]:
    from torchft.manager import Manager

    if os.environ["NUM_REPLICA_GROUPS"] == "1":
        Manager()
    return tuple(os.environ[name] for name in ("REPLICA_GROUP_ID", "WORLD_SIZE", "SLURM_FT_ATTEMPT"))  # type: ignore


def test_a_function_that_joins_a_lighthouse_has_a_replica_on_each_node(executor: Any) -> None:
    executor.update_parameters(nodes=2, timeout_min=5)
    job = executor.submit(joins)
    assert job.results() == [("0", "1", "1"), ("1", "1", "1")]
    assert job.run.spec.replicas == 2


def speaks(number: int) -> int:
    """Changes its surroundings as it likes, fails once, and says so on both streams."""
    attempt = os.environ["SLURM_FT_ATTEMPT"]
    print(f"task {number} attempt {attempt}")
    print(f"warning {attempt}", file=sys.stderr)
    os.environ.update(RANK="7", WORLD_SIZE="9", SLURM_PROCID="3")
    if attempt == "1":
        raise ValueError("a bad moment")
    return number


def test_a_sweep_is_an_array_whose_tasks_are_repaired_and_speak_for_themselves(executor: Any) -> None:
    executor.update_parameters(timeout_min=5, slurm_array_parallelism=2)
    jobs = executor.map_array(speaks, range(3))
    array = jobs[0].job_id.partition("_")[0]
    assert [job.job_id for job in jobs] == [f"{array}_{number}" for number in range(3)]
    assert [job.result() for job in jobs] == [0, 1, 2]
    for number, job in enumerate(jobs):
        out, err = job.stdout(), job.stderr()
        assert f"task {number} attempt 1" in out and f"task {number} attempt 2" in out and "warning" not in out
        assert "warning 1" in err and "warning 2" in err and "a bad moment" in err
        assert "warning 2" in job.run.logs() and "attempt 2" in job.run.logs()
        wait_until(lambda job=job: job.state == "COMPLETED", 30, "it says so")


def returns(folder: str) -> str:
    count = os.environ.get("SLURM_RESTART_COUNT", "0")
    if count == "0":
        Path(folder, "began").touch()
        _wait_for_a_signal()
    return count


def test_a_job_that_slurm_puts_back_into_the_queue_is_waited_for(
    executor: Any, devcluster: DevCluster, tmp_path: Path
) -> None:
    job = executor.submit(returns, str(tmp_path))
    wait_until((tmp_path / "began").exists, 30, "it runs")
    subprocess.run(["scontrol", "requeue", job.job_id], env=devcluster.environ, check=True, timeout=30)
    assert job.result() == "1"


@pytest.mark.parametrize("which", [0, 1])
def test_without_a_node_that_has_died_the_job_begins_again_on_others(
    executor: Any, devcluster: DevCluster, tmp_path: Path, which: int
) -> None:
    """The first of the two has the batch script."""
    executor.update_parameters(nodes=2, timeout_min=30)
    job = executor.submit(returns, str(tmp_path))
    wait_until((tmp_path / "began").exists, 30, "it runs")
    dead = _of(job, Kind.RUN_STARTED)[0].data["replicas"][0][which]
    devcluster.kill_host(dead)
    try:
        assert job.results() == ["1", "1"]
        assert dead not in _of(job, Kind.RUN_STARTED)[1].data["replicas"][0]
    finally:
        devcluster.revive_host(dead)


def test_a_cancelled_job_raises_what_submitit_raises(executor: Any, tmp_path: Path) -> None:
    job = executor.submit(returns, str(tmp_path))
    wait_until((tmp_path / "began").exists, 30, "it runs")
    assert job.state == "RUNNING"
    job.cancel()
    job._results_timeout_s = 0
    with pytest.raises(submitit.core.utils.UncompletedJobError, match="CANCELLED"):
        job.result()


def unfit(folder: str) -> Any:
    with Path(folder, "calls").open("a") as calls:
        calls.write("call\n")
    return (number for number in ())


def dies() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def test_what_ends_without_a_result_raises_what_submitit_raises(executor: Any, tmp_path: Path) -> None:
    executor.update_parameters(timeout_min=5, slurm_ft_restarts_in_place=1, slurm_ft_restarts_by_step=0)
    jobs = executor.submit(unfit, str(tmp_path)), executor.submit(dies)
    for job, words in zip(jobs, ("cannot pickle", "SIGKILL"), strict=True):
        with pytest.raises(submitit.core.utils.UncompletedJobError, match=words) as raised:
            job.result()
        assert type(raised.value) is submitit.core.utils.UncompletedJobError
    assert (tmp_path / "calls").read_text() == "call\n"
    assert jobs[1].state == "FAILED"
    executor.update_parameters(slurm_partition="nowhere")
    with pytest.raises(submitit.core.utils.FailedJobError, match="partition"):
        executor.submit(dies)
