"""A run with --replenish submits a job for its absent replica on a real Slurm."""

import os
import signal
import sys

import pytest

from slurm_ft.core.events import Kind
from tests.clusters.slurm import joined_run as driver
from tests.clusters.slurm.jobs import PROGRAMS

pytestmark = pytest.mark.timeout(600)
joined_run = driver.joined_run  # the fixture

PROGRAM = f"{sys.executable} {PROGRAMS / 'user_localsgd.py'} last_step"
SCRIPT = f"""#!/bin/bash
#SBATCH --nodes=1 --array=7 --partition=low --output=head.log --no-kill
set -u
trap 'echo trapped' TERM
printf '%s|' "$SLURM_ARRAY_TASK_ID" "$@" > "arguments.$SLURM_JOB_ID"
slurm-ft run --run-dir first -- sh -c 'echo once >> first_stage'
slurm-ft run --run-dir 'run' --replicas 2 --min-replicas 1 --replenish -- {PROGRAM}
echo "$SLURM_JOB_ID $?" >> after_training
"""


def finish(run):
    (run.folder / "last_step").write_text(str(run.commits(1)[-1].data["step"] + 20))
    assert run.until(Kind.RUN_ENDED).data["code"] == 0
    run.has_left_no_job()


def test_script_is_submitted_once_and_only_joins(joined_run):
    run = joined_run(gpus=2, kill_wait=5)
    blocker = run.sbatch("sleep 600", "--partition=high", "--nodelist=node2")
    (run.folder / "train.sh").write_text(SCRIPT)
    typed = ("--partition=high", "--time=50", "--gpus-per-node=1", "--mem=700M")
    head = run.call("sbatch", "--parsable", *typed, "train.sh", "two words", "--lr=3")
    job = run.until(Kind.JOB_SUBMITTED).data["job_id"]
    shown = run.call("scontrol", "show", "job", job).split()
    assert {"Partition=high", "TimeLimit=00:50:00", "MinMemoryNode=700M", "ExcNodeList=node1"} <= set(shown)
    assert not any(field.startswith("ArrayJobId") for field in shown)
    assert f"has submitted job {job}" in run.call("slurm-ft", "explain", "run")

    os.kill(run.until(Kind.CONTROLLER_STARTED).data["pid"], signal.SIGKILL)
    run.until(Kind.ADOPTED)
    run.call("scancel", blocker)
    run.trains(1, attempt=1)
    finish(run)
    assert len(run.events(Kind.JOB_SUBMITTED)) == 1
    assert (run.folder / f"arguments.{job}").read_text() == "7|two words|--lr=3|"
    assert (run.folder / "first_stage").read_text() == "once\n"
    assert (run.folder / "after_training").read_text() == f"{head} 0\n"


def test_submitted_command_replaces_a_lost_node(joined_run):
    run = joined_run(hosts=3, node_timeout=5)
    options = ("--local-run-dir", "--run-dir=run", "--partition=high", "--setup=echo $SLURM_JOB_ID >> setups")
    head = run.call("slurm-ft", "submit", "--parsable", *options, "--replicas=2", "--replenish", "--", *PROGRAM.split())
    run.trains(1, attempt=1)
    run.cluster.kill_host("node2")
    job = run.until(Kind.JOB_SUBMITTED).data["job_id"]
    assert run.job_event(Kind.JOB_JOINED, job).data["hosts"] == ["node3"]
    run.trains(1, attempt=2)
    run.cluster.revive_host("node2")
    finish(run)
    assert (run.folder / "setups").read_text().split() == [head, job]
    assert run.state_of(job) == ["COMPLETED", "0"]
