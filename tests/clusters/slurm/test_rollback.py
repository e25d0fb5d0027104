"""A rollback on a real Slurm outlasts a requeue, and holds for a replica that has no node meanwhile."""

import os
import signal
import sys

import pytest

from slurm_ft.core.events import Kind
from tests.clusters.slurm import joined_run as driver
from tests.processes.local.programs import poisoned_loop

pytestmark = [pytest.mark.compares, pytest.mark.timeout(900)]
joined_run = driver.joined_run  # the fixture


def start_and_pause(run):
    run.start(
        2, f"--replicas 2 --save-every 10 --max-rollbacks 1 -- {sys.executable} {poisoned_loop.__file__} --pauses"
    )
    run.wait_until(lambda: len(list(run.folder.glob("paused-*"))) == 2)


def assert_result(run):
    run.until(Kind.RUN_ENDED, where=lambda event: event.data["code"] == 0)
    [rollback] = (event.data for event in run.events(Kind.ROLLED_BACK))
    assert rollback["first"] == poisoned_loop.POISONED - 1
    poisoned_loop.assert_final_model(run.run_folder, range(rollback["first"], rollback["first"] + rollback["skip"]))
    run.has_left_no_job()


def test_the_job_is_requeued_in_a_rollback(joined_run):
    run = joined_run(kill_wait=5)
    start_and_pause(run)
    srun = run.until(Kind.STEP_LAUNCHED, 1).data["pid"]
    os.kill(srun, signal.SIGSTOP)  # the rollback waits for the end of this job step
    (run.folder / "go").touch()
    run.until(Kind.ROLLBACK_STARTED)
    run.call("scontrol", "requeue", run.id)
    run.wait_until(lambda: run.state_of(run.id) == ["PENDING", "1"], "the requeue")
    run.call("scontrol", "update", f"JobId={run.id}", "StartTime=now")

    assert_result(run)
    assert run.until(Kind.ROLLED_BACK).t > run.until(Kind.RUN_STARTED, count=2).t


def test_a_replica_has_no_node_in_a_rollback(joined_run):
    run = joined_run(node_timeout=10)
    start_and_pause(run)
    run.cluster.kill_host("node2")
    (run.folder / "go").touch()
    assert_result(run)
