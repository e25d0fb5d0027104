"""Further jobs join a run on a real Slurm, and leave it at their time limit, at a preemption or by a kill."""

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.transitions import fold
from slurm_ft.run_folder.event_log import read
from tests.clusters.slurm import joined_run as driver
from tests.clusters.slurm.joined_run import LOOP, finish_loop
from tests.gpus.cuda.readme_job import ASSETS
from tests.processes.train import narrow_llama

pytestmark = [pytest.mark.compares, pytest.mark.timeout(900)]
joined_run = driver.joined_run  # the fixture

TITAN_STEPS = 100
TITAN = (
    f"-- titan --config recorded_titan:slow_llama3_8b --seq-len 32 --steps {TITAN_STEPS} --mode per-step "
    f"--constant-batch --tokenizer-path {ASSETS} --dataset-path {ASSETS}"
)


def train_in_three_jobs(run, program):
    """Replica 1 loses its node, gets it back in a job that is preempted, and then in one with a short time limit."""
    run.start(2, f"--replicas 2 {program}")
    run.trains(1, attempt=1)
    run.cluster.kill_host("node2")
    run.until(Kind.HOST_REMOVED)
    run.cluster.revive_host("node2")

    second = run.join("--no-requeue")
    run.trains(1, attempt=2)
    began = run.job_event(Kind.JOB_JOINED, second).t
    run.preempt("node2")
    assert run.job_event(Kind.JOB_LEAVING, second).data["cause"] == "preempted"

    third = run.join("--requeue", "--time=2")
    run.trains(1, attempt=3)
    assert run.job_event(Kind.JOB_LEAVING, third).data["cause"] == "time_limit"
    run.wait_until(lambda: run.state_of(third) == ["PENDING", "1"], "the requeue")
    run.call("scontrol", "update", f"JobId={third}", "TimeLimit=60")
    run.trains(1, attempt=4)
    assert run.state_of(third) == ["RUNNING", "1"]
    assert not run.failures_since(began)


def check_end(run, steps):
    assert run.until(Kind.RUN_ENDED).data["code"] == 0
    run.has_left_no_job()
    state = fold(read(run.event_log))
    assert [replica.attempt for replica in state.replicas] == [1, 4]
    assert state.replicas[1].failures <= 3, "only the lost node has failed, and then two launches on it"
    assert not state.bad_hosts
    assert [event.data["step"] for event in run.commits(0)] == list(range(steps))


def test_a_loop_trains_the_same_model_in_three_jobs(joined_run):
    run = joined_run(node_timeout=10)
    train_in_three_jobs(run, LOOP)
    check_end(run, finish_loop(run))


def test_titan_trains_the_same_model_in_three_jobs(joined_run, monkeypatch):
    run = joined_run(node_timeout=10, environ={"PYTHONPATH": narrow_llama.FOLDER})
    train_in_three_jobs(run, TITAN)
    (run.folder / "hurry").touch()
    check_end(run, TITAN_STEPS)

    monkeypatch.syspath_prepend(narrow_llama.FOLDER)
    import per_step_judge

    judge = per_step_judge.replay(run.run_folder, TITAN_STEPS)
    assert len(judge.weights) == TITAN_STEPS + 1
    assert len(set(judge.sequences)) == 1, "the batch does not depend on who trains"
    assert {0} in judge.contributors
    assert judge.contributors[-1] == {0, 1}


def test_replicas_of_two_nodes_outlast_a_cancelled_and_a_killed_job(joined_run):
    run = joined_run(hosts=6, grace=0)
    run.start(2, f"--replicas 2 --nodes-per-replica 2 --min-replicas 1 {LOOP}")
    run.trains(0, attempt=1)

    too_small = run.join("--nodes=1")
    assert "a replica needs 2 nodes" in run.job_event(Kind.JOB_REFUSED, too_small).data["why"]

    cancelled = run.join("--nodes=2")
    run.trains(1, attempt=1)
    run.call("scancel", cancelled)
    run.job_event(Kind.JOB_LEFT, cancelled)
    assert not run.failures_since(0)

    killed = run.join("--nodes=2", "--no-requeue")
    run.trains(1, attempt=2)
    for node in run.job_event(Kind.JOB_JOINED, killed).data["hosts"]:
        run.cluster.kill_host(node)
    assert run.job_event(Kind.JOB_LEAVING, killed).data["cause"] == "lost"

    run.join("--nodes=2")
    run.trains(1, attempt=3)
    finish_loop(run)
    run.has_left_no_job()
    assert len(run.events(Kind.RANKS_STARTED, 0)) == 1
