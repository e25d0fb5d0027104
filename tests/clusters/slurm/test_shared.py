"""The tasks of a job array share a run on a real Slurm."""

import signal

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.run_folder import lease
from tests.clusters.slurm import joined_run as driver
from tests.clusters.slurm.joined_run import LOOP, finish_loop

pytestmark = [pytest.mark.compares, pytest.mark.timeout(900)]
joined_run = driver.joined_run  # the fixture

SCRIPT = """\
#!/bin/bash
#SBATCH --nodes={nodes} --exclusive --time=1:00:00 --partition=low --output=%A_%a.log
trap '' USR2 TERM
slurm-ft run --run-dir run --replicas {nodes} {program} || exit
echo "$SLURM_ARRAY_TASK_ID" >> after_training
"""


def submit(run, nodes):
    (run.folder / "train.sh").write_text(SCRIPT.format(nodes=nodes, program=LOOP))
    return run.call("slurm-ft", "submit", "--parsable", "--local-run-dir", "--jobs=2", "train.sh")


def head_of(run):
    """Returns the task that has the head, its node and its replica."""
    claim = lease.newest(run.run_folder / "lease")
    placed = [event for event in run.events(Kind.REPLICA_PLACED) if event.data["job_id"] == claim.job_id]
    return claim.job_id, claim.host, placed[-1].replica


def test_a_run_outlives_each_of_its_jobs(joined_run):
    run = joined_run(node_timeout=10)
    array = submit(run, nodes=2)
    run.sbatch("cp after_training dependent", f"--dependency=afterok:{array}")
    run.trains(0, attempt=1)
    run.trains(1, attempt=1)
    assert len(run.events(Kind.HEAD_STARTED)) == 1

    first, _, first_replica = head_of(run)
    run.call("scontrol", "requeue", first)
    run.until(Kind.ADOPTED)
    run.trains(first_replica, attempt=2)
    second, node, second_replica = head_of(run)
    assert second != first
    assert len(run.events(Kind.RANKS_STARTED, second_replica)) == 1
    assert not run.events(Kind.SURVIVORS_TOLD)

    run.cluster.kill_host(node)
    run.until(Kind.ADOPTED, count=2)
    run.job_event(Kind.JOB_LEFT, second)
    run.wait_until(lambda: run.state_of(second)[0] == "PENDING", "Slurm's requeue")
    assert len(run.events(Kind.RANKS_STARTED, first_replica)) == 2
    assert len(run.events(Kind.RUN_STARTED)) == 1
    finish_loop(run)
    run.cluster.revive_host(node)
    run.has_left_no_job()
    assert (run.folder / "dependent").read_text() == f"{first.partition('_')[2]}\n"


def test_a_run_outlives_the_node_that_manages_the_steps_of_its_head(joined_run, needs_stepmgr):
    run = joined_run(hosts=4, node_timeout=10, stepmgr=True)
    submit(run, nodes=4)
    for replica in range(4):
        run.trains(replica, attempt=1)
    job, node, _ = head_of(run)
    others = [event.replica for event in run.events(Kind.REPLICA_PLACED) if event.data["job_id"] != job]
    run.cluster.kill_host(node)
    run.until(Kind.ADOPTED)
    run.job_event(Kind.JOB_LEFT, job)
    assert [len(run.events(Kind.RANKS_STARTED, replica)) for replica in others] == [1, 1]
    finish_loop(run)
    run.cluster.revive_host(node)
    run.has_left_no_job()


def test_jobs_that_end_together_save_once(joined_run):
    run = joined_run()
    line = f"exec slurm-ft run --run-dir run --jobs 2 {LOOP}"
    array = run.sbatch(line, "--array=0-1", "--partition=low", "--requeue")
    run.trains(0, attempt=1)
    run.trains(1, attempt=1)
    run.call("scancel", "--batch", f"--signal={signal.SIGUSR2.value}", array)
    ended = run.until(Kind.RUN_ENDED)
    assert ended.data["code"] == 75
    (saved,) = run.events(Kind.SAVE_ENDED)
    assert saved.data["complete"]

    run.trains(0, attempt=2)
    run.trains(1, attempt=2)
    resumed = min(event.data["step"] for replica in (0, 1) for event in run.commits(replica) if event.t > ended.t)
    assert resumed == saved.data["step"]
    cancelled = run.until(Kind.REPLICA_PLACED, 0, count=2).data["job_id"]
    run.call("scancel", cancelled)
    run.until(Kind.REPLICA_VACATED, 0, where=lambda event: event.t > ended.t)
    finish_loop(run)
    run.has_left_no_job()
    assert len(run.events(Kind.RANKS_STARTED, 1)) == 2
    assert run.events(Kind.RANK_DONE, 0), "replica 0 has started once more, to reach the end of the script"


def test_the_only_job_saves_after_the_loss_of_its_first_node(joined_run):
    run = joined_run(hosts=3, node_timeout=10)
    submit(run, nodes=4)
    run.trains(0, attempt=1)
    run.trains(1, attempt=1)
    trained = run.commits(1)[-1].data["step"]
    run.cluster.kill_host(head_of(run)[1])
    ended = run.until(Kind.RUN_ENDED)
    assert ended.data["code"] == 75

    run.trains(0, attempt=2)
    assert min(event.data["step"] for event in run.commits(0) if event.t > ended.t) > trained
    finish_loop(run)
    run.has_left_no_job()
